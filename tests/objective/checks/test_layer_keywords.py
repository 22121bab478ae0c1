"""The keywords of `frozen` and `personal` warn where they miss a layer."""

import pytest
import timm
import torch
from torch import nn

import fedlocal
from fedlocal import models
from strategies import fedavg

pytestmark = pytest.mark.extended


class TwoHeads(nn.Module):
    def __init__(self):
        super().__init__()
        self.body, self.head, self.head_dist = nn.Linear(4, 4), nn.Linear(4, 2), nn.Linear(4, 2)

    def forward(self, x):
        features = self.body(x)
        return (self.head(features) + self.head_dist(input=features)) / 2


class HeadFirst(nn.Module):
    def __init__(self):
        super().__init__()
        self.head, self.body = nn.Linear(4, 2), nn.Linear(4, 4)

    def forward(self, x):
        return self.head(self.body(x))


@pytest.fixture
def warnings_of(caplog):
    def run(model, x=None, **options):
        x = torch.randn(4, 4) if x is None else x
        clients = [(x, torch.arange(4) % 2)] * 2
        fedlocal.simulate(model, clients, fedavg(0.1, 1), 1, progress=False, **options)
        return [message for message in caplog.messages if "list their names" in message]

    return run


@pytest.mark.parametrize(
    ("model", "key", "word", "words"),
    [
        (TwoHeads, "personal", "last_layer", "selects head_dist, the module that was registered"),
        (TwoHeads, "frozen", "last_layer", "but not head, which the model's output comes from"),
        (TwoHeads, "personal", "first_layers", "except head_dist, which was registered last, and"),
        (TwoHeads, "frozen", "first_layers", "and so includes head, which"),
        (HeadFirst, "personal", "last_layer", "selects body, the module that was registered last,"),
    ],
)
def test_a_missed_head_is_named(warnings_of, model, key, word, words):
    (line,) = warnings_of(model(), **{key: [word]})
    assert line.startswith(f"{key}=[{word}] ") and words in line


def test_the_heads_of_a_distilled_transformer_are_named(warnings_of):
    sizes = {"depth": 1, "embed_dim": 6, "img_size": 16, "num_classes": 2}
    model = timm.create_model("deit_tiny_distilled_patch16_224", **sizes)
    (line,) = warnings_of(model, torch.randn(4, 3, 16, 16), personal=["last_layer"])
    assert "selects head_dist," in line and "but not head, which" in line


def test_a_missed_normalization_is_named(warnings_of):
    model = nn.Sequential(nn.LayerNorm(4), nn.Linear(4, 4), nn.RMSNorm(4), nn.Linear(4, 2))
    (line,) = warnings_of(model, personal=["norm_layers"])
    assert "selects BatchNorm, LayerNorm and GroupNorm, but not 2;" in line


@pytest.mark.parametrize(
    "options",
    [
        {"personal": ["last_layer", "head"]},
        {"personal": ["head*"]},
        {"personal": ["last_layer"], "frozen": ["head"]},
    ],
)
def test_a_complete_selection_gets_no_warning(warnings_of, options):
    assert warnings_of(TwoHeads(), **options) == []


@pytest.mark.parametrize("word", ["last_layer", "first_layers", "norm_layers"])
def test_a_network_with_one_head_gets_no_warning(warnings_of, word):
    model = models.char_transformer((5,), 2, 7)
    assert warnings_of(model, torch.randint(7, (4, 5)), personal=[word]) == []
