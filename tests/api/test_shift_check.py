"""Targets that copy the input tokens are refused for language models."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn

import fedlocal
from fedlocal import CrossEntropy
from fedlocal.models import CausalLM, gpt
from strategies import fedavg

IDS = torch.randint(3, 50, (12, 9), generator=torch.Generator().manual_seed(0))
SHIFTED, COPIED = (IDS[:, :-1], IDS[:, 1:]), (IDS[:, :-1], IDS[:, :-1])
# As for instructions: the prompt does not count.
MASKED = IDS[:, :-1], IDS[:, :-1].masked_fill(torch.arange(8) < 3, -100)


def small_gpt():
    return gpt((8,), 50, 50, layers=1, heads=1, width=8)


def simulate(model, clients, **given):
    return fedlocal.simulate(model, clients, fedavg(period=1), 1, 4, progress=False, **given)


@pytest.mark.parametrize("clients", [[COPIED] * 2, [MASKED] * 2, [SHIFTED, COPIED]])
def test_copied_targets_of_any_client_are_refused(clients):
    with pytest.raises(ValueError, match=r"training targets are copies.*y = labels\[:, 1:\]"):
        simulate(small_gpt(), clients, loss=CrossEntropy(ignore_index=-100))


@pytest.mark.parametrize("name", ["test", "validation"])
def test_copied_targets_of_an_evaluation_are_refused(name):
    with pytest.raises(ValueError, match=f"the {name} targets are copies"):
        simulate(small_gpt(), [SHIFTED] * 2, **{name: COPIED})


@pytest.mark.extended
def test_a_model_of_transformers_is_refused():
    class Pretrained(nn.Embedding):
        def forward(self, input_ids, use_cache):
            return SimpleNamespace(logits=super().forward(input_ids))

    with pytest.raises(ValueError, match="shift them to the next token"):
        simulate(CausalLM(Pretrained(50, 50)), [COPIED] * 2)


def test_another_model_is_refused_unless_the_copies_are_accepted():
    with pytest.raises(ValueError, match="the training targets equal the input tokens"):
        simulate(nn.Embedding(50, 50), [COPIED] * 2)
    with fedlocal.accept("copied_targets"):
        assert simulate(nn.Embedding(50, 50), [COPIED] * 2).is_finished


@pytest.mark.extended
def test_a_loss_that_shifts_by_itself_and_repeated_tokens_run(caplog):
    def shifting(logits, labels):
        return nn.functional.cross_entropy(logits[:, :-1].flatten(0, 1), labels[:, 1:].flatten())

    constant = torch.full((4, 8), 7)
    assert simulate(small_gpt(), [COPIED] * 2, loss=shifting).is_finished
    assert simulate(small_gpt(), [SHIFTED, (constant, constant)]).is_finished
    assert "input tokens" not in caplog.text


@pytest.mark.parametrize("answer", [1, 2])
@pytest.mark.parametrize(("pair", "warns"), [(COPIED, True), (SHIFTED, False)])
def test_short_answers_are_counted_together(caplog, answer, pair, warns):
    targets = pair[1].masked_fill(torch.arange(8) < 8 - answer, -100)
    with fedlocal.accept("copied_targets"):
        simulate(nn.Embedding(50, 50), [(pair[0], targets)], loss=CrossEntropy(ignore_index=-100))
    assert ("equal the input tokens" in caplog.text) == warns
