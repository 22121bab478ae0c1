"""A classifier made of a decoder reads the last token that is no padding."""

import pytest
import torch

import fedlocal
from fedlocal.models import TextClassifier
from strategies import fedavg

pytestmark = pytest.mark.extended

transformers = pytest.importorskip("transformers")


def gpt2():
    sizes = {"vocab_size": 50, "n_embd": 8, "n_layer": 1, "n_head": 1}
    config = transformers.GPT2Config(**sizes, bos_token_id=49, eos_token_id=49)
    return transformers.GPT2ForSequenceClassification(config).eval()


def test_padding_does_not_change_the_logits():
    model, texts = TextClassifier(gpt2(), padding=49), torch.tensor([[1, 2, 49, 49], [3, 4, 5, 6]])
    torch.testing.assert_close(model(texts)[:1], model(texts[:1, :2]))


def test_without_a_padding_token_the_refusal_names_the_setting():
    client = torch.randint(49, (4, 6)), torch.tensor([0, 1, 0, 1])
    with pytest.raises(ValueError, match=r"; set model\.config\.pad_token_id"):
        fedlocal.simulate(TextClassifier(gpt2()), [client], fedavg(0.1, 1), 1, progress=False)
