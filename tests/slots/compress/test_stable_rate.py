import pytest
import torch
from hydra.utils import instantiate

from fedlocal.slots import ParamSpec
from fedlocal.slots import compress as c
from fedlocal.slots.compress.stable_rate import compute_stable_rate
from tests.support.strategies_in_conf import composed

SPEC = ParamSpec(("weight", "bias"), ((20, 19), (20,)))


class OwnTopK(c.TopK):
    pass


UNDAMPED = [
    c.ErrorFeedback(c.TopK(0.5)),
    c.ErrorFeedback(c.PowerSGD(10)),
    c.ErrorFeedback(c.RandomK(0.7)),
    c.DecayedFeedback(c.TopK(0.1), 0.3),
    c.TopK(0.1),
    c.RandomK(0.1, unbiased=False),
    c.RandomK(0.6),
    c.QSGD(11),
]
DAMPED = {
    c.ErrorFeedback(c.TopK(0.1)): 0.1,
    c.PerLayer(c.ErrorFeedback(c.TopK(0.1))): 0.1,
    c.ErrorFeedback(c.DCT(c.ChunkedTopK(k=38))): 0.1,
    c.ErrorFeedback(c.QuantisedTopK(c.TopK(0.1), c.ScaledSign())): 0.1,
    c.ErrorFeedback(c.QuantisedTopK(c.TopK(0.25), c.QSGD(4))): 0.25 / 6,
    c.ErrorFeedback(c.PowerSGD(1)): 1 / 19,
    c.ErrorFeedback(c.RandomK(0.1)): 1 / 19,
    c.ErrorFeedback(c.QSGD(4)): 1 / 11,
    c.DecayedFeedback(c.TopK(0.1), 0.9): 0.19,
    c.RandomK(0.1): 0.1,
    c.QSGD(2): 1 / 11,
}


def compute_rate(compressor):
    return compute_stable_rate(compressor.bind(SPEC), SPEC.size)


def learn_drift(compressor, rate):
    """Return the relative error of a drift that is learned from 200 compressed updates."""
    compressor = compressor.bind(SPEC)
    rng = torch.Generator().manual_seed(0)
    error = first = torch.randn(SPEC.size, generator=rng, dtype=torch.float64)
    # Curvature shortens the updates.
    gains = 1 - 0.1 * torch.rand(SPEC.size, generator=rng, dtype=torch.float64)
    state = compressor.init(error)
    for _ in range(200):
        noise = torch.rand(compressor.noise_size(SPEC.size), generator=rng, dtype=torch.float64)
        message, state = compressor.encode(gains * error, state, noise)
        error = error - rate * compressor.decode(message, noise, SPEC.size)
    return float(error.norm() / first.norm())


@pytest.mark.extended
def test_dense_options_keep_a_rate_of_one():
    for name in "identity bf16 fp16 fp8 fp4 natural sign layer_sign plain_sign two_bit".split():
        assert compute_rate(instantiate(composed(f"uplink={name}").uplink)) == 1, name


def test_a_users_compressor_keeps_a_rate_of_one():
    assert compute_rate(c.ErrorFeedback(OwnTopK(0.1))) == 1


@pytest.mark.extended
@pytest.mark.parametrize("compressor", UNDAMPED, ids=str)
def test_a_stable_compressor_keeps_a_rate_of_one(compressor):
    assert compute_rate(compressor) == 1
    assert learn_drift(compressor, 1) < 0.1


@pytest.mark.extended
@pytest.mark.parametrize("compressor", DAMPED, ids=str)
def test_the_rate_stabilizes_an_unstable_compressor(compressor):
    rate = compute_rate(compressor)
    assert rate == pytest.approx(DAMPED[compressor])
    assert learn_drift(compressor, 1) > 1
    assert learn_drift(compressor, rate) < 0.1
