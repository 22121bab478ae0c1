from functools import partial
from math import ceil

import pytest

from fedlocal.builders.components import build_configured_strategy
from fedlocal.slots.compress import BinMeans, ChunkedTopK, DecayedFeedback, Identity, TopK
from tests.oracles.chunks import by_tensor, statistical, top_of_chunks
from tests.oracles.low_communication import adam, compressed_diloco
from tests.support.equal_weights import diloco, sparse_loco
from tests.support.problems.least_squares import RUNTIMES, distance, simulate, two_layers
from tests.support.strategies_in_conf import composed

pytestmark = pytest.mark.extended

PROBLEM, SHAPES = two_layers(), [(3, 7), (1, 3)]


@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize(("chunk", "beta", "alpha"), [(64, 0.95, 1.0), (3, 0.6, 0.7)])
def test_follows_the_paper(runtime, chunk, beta, alpha):
    uplink = ChunkedTopK(0.3, chunk=chunk, quantiser=BinMeans())
    result = simulate(PROBLEM, sparse_loco(0.03, 4, alpha, beta, uplink), 8, runtime=runtime)
    top = partial(top_of_chunks, most=chunk, kept=lambda n: ceil(0.3 * n), quantise=statistical)
    clients = PROBLEM.gradients, PROBLEM.start, 8, 4, 0.03, 0.1, partial(adam, 24)
    x = compressed_diloco(*clients, partial(by_tensor, top, shapes=SHAPES), beta, alpha)
    assert distance(result.params, x) < 1e-12


def test_without_loss_it_is_diloco_without_outer_momentum():
    ours = simulate(PROBLEM, sparse_loco(0.03, 4, 0.8, uplink=Identity()), 5)
    assert distance(ours.params, simulate(PROBLEM, diloco(0.03, 4, 0.8, 0.0), 5).params) == 0


def test_the_command_line_has_its_defaults_and_one_decay():
    default = build_configured_strategy(composed("strategy=sparse_loco", "H=15"))
    assert default == sparse_loco(weights=None)
    other = build_configured_strategy(composed("strategy=sparse_loco", "uplink=topk"))
    assert other.uplink == DecayedFeedback(TopK(0.01), 0.95)
    with pytest.raises(ValueError, match="give the compressor alone, and set error_decay"):
        build_configured_strategy(composed("strategy=sparse_loco", "+uplink.decay=0.5"))
