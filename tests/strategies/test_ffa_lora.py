"""FFA-LoRA: the change of the weight is exactly the mean of the clients' changes."""

import pytest
from torch import nn

import fedlocal
import strategies
from strategies import fedavg, ffa_lora
from tests.oracles.lora import local, means
from tests.support.problems.adapted import (
    DATA,
    HEADER,
    OUTPUTS,
    RANK,
    SCALE,
    WEIGHTS,
    adapted,
    apart,
    effective,
    parts,
    simulate,
)  # fmt: skip
from tests.support.problems.least_squares import RUNTIMES
from tests.support.problems.ragged import ragged_clients, small_model

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("runtime", RUNTIMES)
def test_the_weight_moves_by_the_mean_of_the_clients(runtime):
    model = adapted()
    w, a, b, bias = parts(model)
    for _ in range(3):
        ends = [local(own, w, a, b, bias, SCALE, 0.05, 4, trains_a=False) for own in DATA]
        product, bias = means(ends, WEIGHTS)
        b = sum(p * end[1] for p, end in zip(WEIGHTS, ends, strict=True))
    result = simulate(model, ffa_lora(0.05, 4), runtime=runtime)
    assert apart(effective(result.model), w + SCALE * product) < 1e-14
    assert apart(parts(result.model)[3], bias) < 1e-14
    sent = 3 * len(DATA) * (HEADER + 8 * OUTPUTS * (RANK + 1))
    assert result.ledger.uplink_bytes == result.ledger.downlink_bytes == sent
    assert model.base_model.model[0].lora_A.default.weight.requires_grad


def test_the_plain_mean_does_not():
    model = adapted()
    w, *start = parts(model)
    product, _ = means([local(own, w, *start, SCALE, 0.05, 4) for own in DATA], WEIGHTS)
    assert apart(effective(simulate(model, fedavg(0.05, 4), 1).model), w + SCALE * product) > 1e-3


@pytest.mark.parametrize("name", ["ffa_lora", "flora", "flex_lora"])
def test_what_has_no_plain_adapters_is_refused(name):
    strategy = getattr(strategies, name)()
    with pytest.raises(ValueError, match=r"the model trains none; use model=causal_lm"):
        fedlocal.simulate(small_model(), ragged_clients(), strategy, 1)
    with pytest.raises(ValueError, match=r"model\.0 has a variant, such as DoRA"):
        simulate(adapted(use_dora=True), strategy)
    with pytest.raises(ValueError, match=r"lora_B\.default\.weight, which is frozen or personal"):
        simulate(adapted(), strategy, personal=["*lora_B*"])
    with pytest.raises(ValueError, match="can locate only when fedlocal runs the whole simulation"):
        strategy.bind(fedlocal.vectors.trees.ParamSpec.of(nn.Linear(2, 2)))
