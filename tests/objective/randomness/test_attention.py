"""Attention that drops weights, against torch's own, under every kind of mask."""

import math

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from fedlocal import simulate
from fedlocal.objective.randomness.seeding import KeyedRandomMode
from strategies import local_sgd

QUERIES, KEYS, WIDTH = 5, 6, 3
RNG = torch.Generator().manual_seed(2)
# Nothing is dropped, and the attention is still written out.
HARDLY = 1e-15


def numbers(*shape: int) -> Tensor:
    return torch.randn(*shape, generator=RNG, dtype=torch.float64)


def seen(*blind: int) -> Tensor:
    """A mask of examples, heads, queries and keys, in which these queries may see nothing."""
    mask = torch.rand(2, 4, QUERIES, KEYS, generator=RNG) < 0.6
    mask[..., 0], mask[:, :, [*blind]] = True, False
    return mask


def added(mask: Tensor) -> Tensor:
    return numbers(*mask.shape).masked_fill(~mask, -math.inf)


LEFT_PADDED = torch.arange(KEYS) >= torch.tensor([4, 2])[:, None, None, None]
MASKS = {
    "none": {},
    "causal": {"is_causal": True},
    "boolean": {"attn_mask": seen()},
    "added": {"attn_mask": added(seen())},
    "blind queries": {"attn_mask": seen(0, 3)},
    "blind queries, added": {"attn_mask": added(seen(0, 3))},
    "one mask for all": {"attn_mask": seen(1)[0, 0]},
    "left-padded and causal": {"attn_mask": LEFT_PADDED & torch.ones(QUERIES, KEYS).tril().bool()},
    "all padding": {"attn_mask": torch.zeros(2, 1, 1, KEYS, dtype=torch.bool)},
    "scaled": {"attn_mask": seen(2), "scale": 0.3},
}


def outcome(mask: str, heads: int, dropout: float, value: Tensor) -> list[Tensor]:
    """What attention gives, and its gradients by queries, keys and values."""
    RNG.manual_seed(3)
    given = numbers(2, 4, QUERIES, WIDTH), numbers(2, heads, KEYS, WIDTH), value
    parts = [part.clone().requires_grad_() for part in given]
    with KeyedRandomMode(torch.tensor(5)):
        found = F.scaled_dot_product_attention(
            *parts, dropout_p=dropout, enable_gqa=heads < 4, **MASKS[mask]
        )
    return [found.detach(), *torch.autograd.grad(found.square().sum(), parts)]


@pytest.mark.parametrize("heads", [4, 2])
@pytest.mark.parametrize("mask", MASKS)
def test_it_is_torchs_where_nothing_is_dropped(mask, heads):
    value = numbers(2, heads, KEYS, WIDTH)
    ours, theirs = (outcome(mask, heads, dropout, value) for dropout in (HARDLY, 0.0))
    for one, other in zip(ours, theirs, strict=True):
        assert other.isfinite().all() and torch.allclose(one, other, rtol=0, atol=1e-11)


@pytest.mark.parametrize("mask", MASKS)
def test_weights_are_dropped_or_scaled(mask):
    """Unit vectors as values show the weights."""
    value = torch.eye(KEYS, dtype=torch.float64).expand(2, 4, KEYS, KEYS)
    dropped, whole = (outcome(mask, 4, dropout, value)[0] for dropout in (0.4, 0.0))
    kept = dropped != 0
    assert torch.allclose(dropped[kept] * 0.6, whole[kept], rtol=1e-12)
    if (whole > 0).any():
        assert 0.45 < float(kept[whole > 0].double().mean()) < 0.75


class Padded(nn.Module):
    """A transformer over texts that begin with padding, token 0."""

    def __init__(self) -> None:
        super().__init__()
        self.words = nn.Embedding(9, 8)
        self.body = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.2, batch_first=True)
        self.head = nn.Linear(8, 3)

    def forward(self, x: Tensor) -> Tensor:
        later = torch.ones(x.shape[1], x.shape[1], dtype=torch.bool).triu(1)
        mixed = self.body(self.words(x), src_mask=later, src_key_padding_mask=x == 0)
        return self.head(mixed[:, -1])


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:There is a performance drop")
def test_left_padded_texts_train():
    torch.manual_seed(0)
    texts = torch.randint(1, 9, (2, 12, 6)).masked_fill(torch.arange(6) < 2, 0)
    clients = [(x, x[:, -1] % 3) for x in texts]
    result = simulate(Padded(), clients, local_sgd(0.1, 4), 2, batch_size=4, device="cpu")
    assert result.params.isfinite().all()
    assert result.history[-1]["train_loss"] < result.history[0]["train_loss"] < 2
