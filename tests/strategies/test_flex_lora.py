"""FlexLoRA: the adapter is the nearest of its rank to the mean product, by numpy's SVD."""

import numpy as np
import pytest

from fedlocal.slots.sampling import UniformSampling
from strategies import fedavg, flex_lora
from tests.oracles.lora import local, means
from tests.support.problems.adapted import (
    DATA,
    RANK,
    SCALE,
    WEIGHTS,
    adapted,
    apart,
    effective,
    parts,
    simulate,
)

pytestmark = pytest.mark.extended


def best(product, rank=RANK):
    u, values, v = np.linalg.svd(product, full_matrices=False)
    return v[:rank], u[:, :rank] * values[:rank]


@pytest.mark.parametrize(("runtime", "transposed"), [("loop", False), ("vmapped", True)])
def test_the_nearest_of_its_rank(runtime, transposed):
    model = adapted(transposed)
    w, a, b, bias = parts(model)
    for _ in range(3):
        product, bias = means([local(own, w, a, b, bias, SCALE, 0.02, 4) for own in DATA], WEIGHTS)
        a, b = best(product)
    result = simulate(model, flex_lora(0.02, 4), runtime=runtime)
    assert apart(effective(result.model), w + SCALE * b @ a) < 1e-13 < 1e-3 < apart(product, b @ a)
    assert apart(parts(result.model)[3], bias) < 1e-13
    assert result.ledger.uplink_bytes == simulate(model, fedavg(0.02, 4)).ledger.uplink_bytes


def test_a_rank_beyond_the_layer_gives_the_mean_itself():
    model = adapted(r=32, lora_alpha=32 * SCALE)
    w, *start = parts(model)
    product, _ = means([local(own, w, *start, SCALE, 0.02, 4) for own in DATA], WEIGHTS)
    found = simulate(model, flex_lora(0.02, 4), 1).model
    assert apart(effective(found), w + SCALE * product) < 1e-13


def test_the_factor_of_a_sampling_scales_the_change_of_the_product():
    class Unlikely(UniformSampling):
        def choose(self, state, candidates):
            return np.array([0, 1])

        def chances(self, state, candidates):
            return np.full(len(DATA), 0.8)

    model = adapted(init_lora_weights=False)
    w, a, b, bias = parts(model)
    ends = [local(own, w, a, b, bias, SCALE, 0.01, 2) for own in DATA[:2]]
    change = sum(p / 0.8 * (e[1] @ e[0] - b @ a) for p, e in zip(WEIGHTS, ends, strict=False))
    a, b = best(b @ a + change)
    found = simulate(model, flex_lora(0.01, 2), 1, sampling=Unlikely(), participation=0.4).model
    assert apart(effective(found), w + SCALE * b @ a) < 1e-13


def test_a_run_that_diverges_ends_as_any_other():
    assert simulate(adapted(), flex_lora(1e3, 20)).divergence
