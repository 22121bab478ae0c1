import pytest
import torch

from fedlocal.slots.mixing.private import sum_clipped_rows
from fedlocal.vectors.lengths import NORM_CHUNK_SIZE, l2_norm

# As many parameters as a ResNet-18.
LONG = 11_000_000


@pytest.mark.extended
def test_no_entry_of_a_long_vector_is_lost():
    x = torch.randn(2, LONG, generator=torch.Generator().manual_seed(0))
    exact = x.double().square().sum(1).sqrt()
    assert torch.allclose(l2_norm(x).double(), exact, rtol=1e-6)
    assert torch.equal(torch.vmap(l2_norm)(x), l2_norm(x))
    # Nobody's change moves the private sum further than is accounted for.
    assert sum_clipped_rows(x[:1], clip=1.0).double().square().sum().sqrt() < 1 + 1e-6


def test_lengths_at_the_edge_of_a_piece():
    for count in (
        1,
        NORM_CHUNK_SIZE - 1,
        NORM_CHUNK_SIZE,
        NORM_CHUNK_SIZE + 1,
        3 * NORM_CHUNK_SIZE,
    ):
        assert l2_norm(torch.ones(count, dtype=torch.float64)).item() == count**0.5
    assert l2_norm(torch.full((NORM_CHUNK_SIZE + 1,), torch.inf)).isinf()
