"""A correction that is made of others."""

from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np
import pytest
import torch

from fedlocal import Vmapped
from fedlocal.builders.components import build_configured_strategy as configured
from fedlocal.slots import Correction
from fedlocal.slots.correction import (
    AdaptivelySharpnessAware,
    Chain,
    NoCorrection,
    Proximal,
    SharpnessAware,
    WeightDecay,
)
from fedlocal.vectors.trees import leaves
from strategies import (
    fedasam,
    feddyn,
    fedlesam,
    fedprox,
    fedspeed,
    local_sgd,
    mime,
    per_fedavg,
    scaffold,
    vrl_sgd,
)
from strategies.fedlesam import GloballySharpnessAware
from strategies.fedspeed import PartlySharpnessAware
from strategies.scaffold import ControlVariates, FullGradientVariates
from strategies.vrl_sgd import DriftCorrection
from tests.support.choices import sample
from tests.support.problems.least_squares import RUNTIMES, distance, least_squares, simulate
from tests.support.strategies_in_conf import ANY_MODEL, composed, strategy_of

PROBLEM = least_squares()
LR, H = 0.05, 4
# Not those with decoupled decay, classes as targets, signs that hide a small term, or a gradient at
# another point of their own.
APART = {
    "sign_sgd",
    "adamw",
    "diloco",
    "async_diloco",
    "decoupled_diloco",
    "eager_diloco",
    "halos",
    "noloco",
    "sparta",
    "streaming_diloco",
    "sparse_loco",
    "muloco",
    "demo",
    "marina",
    "fedproto",
    "fedasam",
    "fedlesam",
    "fedsam",
    "fedsmoo",
    "mofedsam",
    "des_loc",
    "local_adam",
    "fedspeed",
    "per_fedavg",
    "pfedme",
}
OTHERS = sorted({*ANY_MODEL} - APART - {"anytime_minibatch", "fedcm", "mime", "scaffold"})
ALONE = {
    "fedprox": fedprox(LR, H, 0.5),
    "vrl_sgd": vrl_sgd(LR, H),
    "scaffold": scaffold(LR, H),
    "scaffold-I": scaffold(LR, H, option="I"),
    "feddyn": feddyn(LR, H),
    "mime": mime(LR, H),
    "mimelite": mime(LR, H, lite=True),
}


@pytest.mark.extended
@pytest.mark.parametrize(
    "name", sample(ALONE, 7, keep=["vrl_sgd", "scaffold-I", "feddyn", "mime", "mimelite"])
)
def test_a_part_gives_the_same_numbers_as_alone_to_the_bit(name):
    alone = ALONE[name]
    one = simulate(PROBLEM, alone, 4, batch_size=2)
    for chain in (Chain(alone.correction), Chain(NoCorrection(), alone.correction, NoCorrection())):
        other = simulate(PROBLEM, replace(alone, correction=chain), 4, batch_size=2)
        assert torch.equal(one.params, other.params)
        states = [
            [*leaves((result.client_states.correction, result.server_state.correction))]
            for result in (one, other)
        ]
        assert all(map(torch.equal, *states, strict=True))
        assert one.ledger.uplink_bytes == other.ledger.uplink_bytes
        assert one.ledger.downlink_bytes == other.ledger.downlink_bytes


@pytest.mark.extended
@pytest.mark.parametrize("runtime", [*RUNTIMES, Vmapped(program="recorded")])
def test_a_proximal_term_and_control_variates(runtime):
    chain = Chain(Proximal(0.5), ControlVariates())
    strategy = replace(scaffold(LR, H, weights="uniform"), correction=chain)
    result = simulate(PROBLEM, strategy, 5, runtime=runtime, participation=0.6)
    x, c, own = PROBLEM.start, np.zeros(7), np.zeros((5, 7))
    for record in result.ledger.records:
        ends, changes = [], []
        for k in record.clients:
            y = x
            for _ in range(H):
                y = y - LR * (PROBLEM.gradients[k](y) + 0.5 * (y - x) - own[k] + c)
            new = own[k] - c + (x - y) / (H * LR)
            changes.append(new - own[k])
            own[k] = new
            ends.append(y)
        x, c = np.mean(ends, axis=0), c + np.sum(changes, axis=0) / 5
    assert distance(result.params, x) < 1e-12
    assert distance(result.client_states.correction[1].own, own) < 1e-12


def test_a_part_sees_the_loss_as_those_before_it_leave_it():
    # The worst point near x is that of the regularised loss, or of the plain one.
    decay, flat = WeightDecay(0.1), SharpnessAware(0.2)
    ends = []
    for parts in ((decay, flat), (flat, decay)):
        strategy = replace(local_sgd(LR, 1, weights="uniform"), correction=Chain(*parts))
        result = simulate(PROBLEM, strategy, 1)
        models = []
        for gradient in PROBLEM.gradients:
            x = PROBLEM.start
            g = gradient(x) + (0.1 * x if parts[0] is decay else 0)
            at = x + 0.2 * g / np.linalg.norm(g)
            models.append(x - LR * (gradient(at) + 0.1 * (at if parts[0] is decay else x)))
        ends.append(np.mean(models, axis=0))
        assert distance(result.params, ends[-1]) < 1e-12
    assert distance(*ends) > 1e-5


@dataclass(frozen=True)
class Momentum(Correction):
    """A momentum that starts anew in every round."""

    updates_state: ClassVar[bool] = True

    def init(self, x):
        return torch.zeros_like(x)

    def begin(self, state, start, control, full_gradient):
        return torch.zeros_like(start)

    def correct(self, grad, x, state, view):
        velocity = 0.5 * state + grad
        return velocity, velocity


@pytest.mark.extended
@pytest.mark.parametrize("runtime", RUNTIMES)
def test_a_part_may_update_its_state_in_every_step(runtime):
    mine = replace(local_sgd(LR, H), correction=Chain(Proximal(0.5), Momentum()))
    theirs = fedprox(LR, H, 0.5, momentum=0.5)
    ends = [simulate(PROBLEM, one, 3, runtime=runtime).params for one in (mine, theirs)]
    assert distance(*ends) < 1e-12


def test_it_is_a_value_that_shows_its_call():
    chain = Chain(Proximal(0.1), Chain(ControlVariates()))
    assert repr(chain) == "Chain(Proximal(mu=0.1), ControlVariates(drift_rate=None))"
    assert chain == Chain(Proximal(0.1), ControlVariates()) != Chain(ControlVariates())
    assert chain.requires == ControlVariates().requires
    assert Chain().requires == Chain(Proximal(0.1)).requires == frozenset()


def test_a_strategy_checks_what_the_parts_need():
    kept = local_sgd(LR, H, momentum=0.5, buffers="keep")
    with pytest.raises(ValueError, match=r"Chain\(.*ControlVariates.*\) needs: clients' buffers"):
        replace(kept, correction=Chain(Proximal(0.1), ControlVariates()))


def test_what_cannot_be_combined_is_refused_by_name():
    with pytest.raises(
        ValueError,
        match=r"ControlVariates.* and DriftCorrection.* both learn",
    ):
        Chain(ControlVariates(), Proximal(0.1), DriftCorrection())
    with pytest.raises(ValueError, match="both learn from the rounds"):
        Chain(mime().correction, mime().correction)
    with pytest.raises(
        ValueError, match=r"Proximal\(mu=0.1\) and Proximal\(mu=1\) are of the same kind"
    ):
        Chain(Proximal(0.1), ControlVariates(), Proximal(1))
    for other in (fedasam(), fedlesam(), fedspeed()):
        with pytest.raises(ValueError, match="are of the same kind; give a single SharpnessAware"):
            Chain(SharpnessAware(0.05), other.correction)
    with pytest.raises(ValueError, match=r"let FullGradientVariates be the first of the chain"):
        Chain(Proximal(0.1), FullGradientVariates())
    with pytest.raises(ValueError, match=r"a chain is made of corrections, got 0.1; write Chain"):
        Chain(0.1)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("strategy", "correction", "parts"),
    [
        ("scaffold", "proximal", (Proximal(0.1), ControlVariates())),
        # It reads full gradients of the loss.
        ("mime", "sharpness_aware", (mime(weights="examples").correction, SharpnessAware(0.05))),
        ("local_sgd", "proximal", (Proximal(0.1),)),
    ],
)
def test_the_command_line_puts_one_before_the_strategys_own(strategy, correction, parts):
    chosen = configured(composed(f"strategy={strategy}", f"correction={correction}"))
    assert chosen.correction == Chain(*parts)


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize(
    "strategy", ["anytime_minibatch", "fedcm", "mime", "scaffold", *sample(OTHERS, len(OTHERS))]
)
def test_weight_decay_is_part_of_the_loss_beside_sharpness_aware_steps(strategy, runtime):
    chosen = "correction=sharpness_aware", "lr=0.05"
    decayed, plain = (
        strategy_of(strategy, *chosen, f"strategy.weight_decay={w}") for w in (0.3, 0.0)
    )
    ours, theirs, without = (
        simulate(PROBLEM, method, 3, runtime=runtime, l2=l2).params
        for method, l2 in ((decayed, 0.0), (plain, 0.3), (plain, 0.0))
    )
    assert distance(ours, theirs) < 1e-12
    assert distance(ours, without) > 1e-3


@pytest.mark.extended
@pytest.mark.parametrize(
    "part",
    [AdaptivelySharpnessAware(0.2), PartlySharpnessAware(0.2, 0.5), GloballySharpnessAware(0.2)],
)
def test_weight_decay_of_the_optimiser_reaches_every_sharpness_aware_part(part):
    ends = [
        simulate(PROBLEM, replace(method, correction=Chain(method.correction, part)), 3, l2=l2)
        for method, l2 in ((scaffold(LR, H, weight_decay=0.3), 0.0), (scaffold(LR, H), 0.3))
    ]
    assert distance(ends[0].params, ends[1].params) < 1e-12


def test_without_a_choice_the_strategys_own_stands_alone():
    for overrides in ((), ("correction=none",)):
        chosen = configured(composed("strategy=scaffold", *overrides))
        assert chosen.correction == ControlVariates()


def test_a_second_gradient_is_refused_where_a_method_replaces_the_first():
    method = replace(per_fedavg(LR, H), correction=SharpnessAware(0.1))
    with pytest.raises(
        ValueError, match="the correction computes a gradient at a second point, but"
    ):
        simulate(PROBLEM, method, 1, batch_size=2)
    plain, pulled = (
        simulate(PROBLEM, replace(method, correction=one), 2, batch_size=2).params
        for one in (NoCorrection(), Proximal(0.5))
    )
    assert distance(plain, pulled) > 1e-6
