"""Names in a user's components belong to the user, also where fedlocal gave them a meaning later.

623e7e8 was the first release with the present base classes. Their programs ran there with these
numbers, which numpy computes here.
"""

import json
import re
from dataclasses import dataclass, field, make_dataclass, replace
from importlib import import_module
from inspect import getattr_static
from pathlib import Path
from typing import ClassVar

import numpy as np
import pytest
import torch

import fedlocal
import strategies
from fedlocal._compat.member_clashes import (
    find_added_base_members,
    resolve_override_or_base_member,
    view_as_base,
)
from fedlocal._compat.renames import FIRST_MEMBERS
from fedlocal.rounds.clock import Clock, Law
from fedlocal.rounds.clock.overlap import disable_unsupported_overlap
from fedlocal.slots import Component, Sampling, Switches, Timing
from fedlocal.slots.compress import Identity
from fedlocal.slots.correction import Proximal
from fedlocal.slots.inner import SGD
from fedlocal.slots.mixing import Graph, WeightedMean
from fedlocal.slots.outer import OuterSGD
from fedlocal.slots.period import ConstantPeriod
from fedlocal.slots.sampling import UniformSampling
from fedlocal.slots.strategy import Strategy
from strategies import cooperative_sgd
from tests.support.paths import ROOT
from tests.support.problems.least_squares import RUNTIMES, distance, least_squares, simulate

OURS = ("fedlocal.", "strategies.")
SURFACE = ROOT / "tests/released/05d290d/surface.json"
PROBLEM, K, LR, H = least_squares(), 5, 0.05, 3
METHOD = Strategy(SGD(LR), ConstantPeriod(H))


def trained(client, x):
    for _ in range(H):
        x = x - LR * PROBLEM.gradients[client](x)
    return x


@dataclass(frozen=True)
class InTurns(Sampling):
    """Its helper `choose` and its fields were free names once."""

    chances: tuple[int, ...]
    polls: int = 2
    check: list[str] = field(default_factory=list)

    def cohort(self, num_clients, participation, seed, round_index):
        return np.sort(self.choose(num_clients, round_index))

    def choose(self, count, turn):
        return [(turn * self.polls + place) % count for place in self.chances]


@dataclass(frozen=True)
class LaterInTurns(InTurns):
    def cohort(self, num_clients, participation, seed, round_index):
        return np.sort(self.choose(num_clients, round_index + 1))


@dataclass(frozen=True)
class FromUniform(UniformSampling):
    def cohort(self, num_clients, participation, seed, round_index):
        return self.select([4, 0, 1], round_index)

    def select(self, clients, turn):
        return np.sort(np.roll(clients, turn)[:2])


class Made(Sampling):
    """No dataclass."""

    def __init__(self, check):
        self.check, self.polls = check, 3

    def cohort(self, num_clients, participation, seed, round_index):
        return np.array([self.check, self.polls + round_index % 2])


@pytest.mark.extended
@pytest.mark.parametrize(
    ("sampling", "members"),
    [
        (Made(1), lambda t: [1, 3 + t % 2]),
        (InTurns((0, 1)), lambda t: [2 * t, 2 * t + 1]),
        (LaterInTurns((0, 1), 3), lambda t: [3 * t + 3, 3 * t + 4]),
        (FromUniform(), lambda t: [(4, 0), (1, 4), (0, 1)][t % 3]),
    ],
)
def test_helpers_and_fields_of_a_sampling(sampling, members):
    result = simulate(PROBLEM, replace(METHOD, sampling=sampling), 4, participation=0.4)
    x = PROBLEM.start
    for t in range(4):
        x = np.mean([trained(client % K, x) for client in members(t)], axis=0)
    assert distance(result.params, x) < 1e-12


@dataclass(frozen=True, kw_only=True)
class Shortened(WeightedMean):
    exchanges: float
    suits_clients: bool = True
    reads_losses: bool = True

    def screen(self, received):
        return received * (self.exchanges / received.norm(dim=1, keepdim=True)).clamp(max=1)

    def combines(self, received):
        return self.screen(received).mean(0, keepdim=True)

    def mix(self, state, anchor, received, clients, info):
        return self.combines(received), state


class Doubled(Shortened):
    """Inherits the fields, and has another helper of a former name."""

    def legs(self, received):
        return 2 * super().combines(received)

    def combines(self, received):
        return self.legs(received)


@pytest.mark.extended
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize(("kind", "factor"), [(Shortened, 1), (Doubled, 2)])
def test_helpers_and_fields_of_a_mixing(runtime, kind, factor, caplog):
    method = replace(METHOD, mixing=kind(exchanges=0.1))
    result = simulate(PROBLEM, method, 3, runtime=runtime, evaluate=None)
    x = PROBLEM.start
    for _ in range(3):
        moves = [trained(client, x) - x for client in range(K)]
        short = [move * min(1, 0.1 / np.linalg.norm(move)) for move in moves]
        x = x + factor * np.mean(short, axis=0)
    assert distance(result.params, x) < 1e-12
    # As before, nothing is held out to evaluate clients.
    assert "client_loss_mean" not in result.history[-1]
    assert caplog.messages == [
        f"mixing={kind.__name__}: {line}"
        for line in (
            "combines is treated as a helper of this class, not as an override; an override needs"
            " the signature combines(clients)",
            "reads_losses is treated as a field of this class, not as a flag; to set the flag,"
            " use a plain class attribute",
            "suits_clients is treated as a field of this class, not as a flag; to set the flag,"
            " use a plain class attribute",
        )
    ]


PARTS = {
    "inner": SGD(LR),
    "period": ConstantPeriod(H),
    "correction": Proximal(0.3),
    "uplink": Identity(),
    "mixing": WeightedMean("examples"),
    "outer": OuterSGD(0.5),
    "sampling": UniformSampling(),
}


@pytest.mark.extended
@pytest.mark.each_value(keep=["default-mixing", "default-outer", "given-inner", "given-correction"])
@pytest.mark.parametrize("slot", PARTS)
@pytest.mark.parametrize("default", ["own", None], ids=["default", "given"])
def test_every_later_name_may_be_a_field(slot, default):
    """Whatever base classes have gained, and will gain."""
    part = PARTS[slot]
    names = find_added_base_members(type(part))
    each = [(name, object, *([field(default="own")] if default else [])) for name in names]
    kind = make_dataclass("Mine", each, bases=(type(part),), frozen=True, kw_only=True)
    own = kind(**vars(part), **({} if default else dict.fromkeys(names, "own")))
    assert {getattr(own, name) for name in names} == {"own"}
    plain, mine = (
        simulate(PROBLEM, replace(METHOD, **{slot: one}), 2, participation=0.6, evaluate=None)
        for one in (part, own)
    )
    assert torch.equal(plain.params, mine.params)
    assert plain.history[-1].keys() == mine.history[-1].keys()


def test_what_has_the_sense_of_a_base_class():
    class Suited(WeightedMean):
        suits_clients: ClassVar[bool] = True
        polls = False

        def combines(self, clients):
            return clients > 1

        def screen(self, state, updates, _):
            return updates, "screened"

        @staticmethod
        def screen_reports(reports, info):
            return "reports"

    mixing = Suited()
    assert view_as_base(mixing) is mixing
    assert view_as_base(mixing).suits_clients and not view_as_base(mixing).combines(1)
    assert view_as_base(mixing).screen((), (), ()) == ((), "screened")

    @dataclass(frozen=True)
    class Named(Suited):
        keeps_buffers: bool = True
        moves_alone = "no"

    assert view_as_base(Named()).suits_clients and not view_as_base(Named()).keeps_buffers
    assert view_as_base(Named()).moves_alone is False and Named().moves_alone == "no"


def kinds(base):
    for kind in base.__subclasses__():
        yield from (kind, *kinds(kind))


def test_our_components_use_names_as_their_base_classes_do():
    found = [kind for kind in kinds(Component) if kind.__module__.startswith(OURS)]
    assert len(found) > 50
    for kind in found:
        for name in find_added_base_members(kind):
            assert getattr_static(kind, name) is resolve_override_or_base_member(kind, name), (
                f"{kind}.{name}"
            )


@dataclass(frozen=True)
class Grid(Graph):
    """A ring with two weights."""

    grid: tuple[float, float]
    sparse_matrix: str

    def matrix(self, round_index, num_clients):
        own, other = self.grid
        return own * np.eye(num_clients) + other * np.roll(np.eye(num_clients), 1, 1)


@dataclass(frozen=True)
class Uneven(Law):
    check: float

    def steps(self, count, client, round_index, seed):
        return np.full(count, self.check)


@pytest.mark.extended
def test_graphs_and_laws():
    """They are no components, and their base classes have grown as well."""
    x, rounds = np.tile(PROBLEM.start, (K, 1)), 3
    clock = Clock(Uneven(2.0), seconds_per_step=0.5, latency_seconds=0, bandwidth_bytes=1e20)
    method = cooperative_sgd(LR, H, Grid((0.75, 0.25), "dense"))
    result = simulate(PROBLEM, method, rounds, clock=clock)
    for _ in range(rounds):
        x = np.stack([trained(client, x[client]) for client in range(K)])
        x = 0.75 * x + 0.25 * np.roll(x, -1, 0)
    assert distance(result.client_params, x) < 1e-12
    assert result.history[-1]["sim_seconds"] == pytest.approx(rounds * H * 2.0 * 0.5)


def test_a_mixing_may_say_that_a_round_waits():
    @dataclass(frozen=True)
    class Waiting(WeightedMean):
        switches = Switches(waits=True)

    @dataclass(frozen=True)
    class Numbered(WeightedMean):
        switches: int = 3

    for mixing, timing in ((Waiting(), Timing.BARRIER), (Numbered(), Timing.OVERLAPPED)):
        method = replace(METHOD, mixing=mixing, timing=Timing.OVERLAPPED)
        assert disable_unsupported_overlap(method).timing is timing


@pytest.mark.parametrize("name", FIRST_MEMBERS)
def test_base_classes_get_no_new_members(name):
    """Users of 0.3 may have taken them: a new switch is a field of `Switches`."""
    module, _, kind = name.rpartition(".")
    base = getattr(import_module(module), kind)
    then = json.loads(SURFACE.read_text())["names"]
    known = {member for one in then.values() for member in one.get("members", ())}
    assert {one for one in vars(base) if one[0] != "_"} <= known | {"switches"}


# Variables that hold components.
VARIABLES = {"mixing": WeightedMean, "sampling": Sampling, "correction": Proximal, "inner": SGD}
VARIABLES |= {"part": Proximal, "component": SGD, "other": SGD}


@pytest.mark.extended
@pytest.mark.parametrize("variable", VARIABLES)
def test_runs_read_later_members_as_ours(variable):
    """`strategy.mixing.screen` could be the helper of a user."""
    names = "|".join(find_added_base_members(VARIABLES[variable]))
    for package in (fedlocal, strategies):
        for path in Path(package.__file__).parent.rglob("*.py"):
            # There these variables hold resolved components.
            text = "" if path.name == "hooks.py" else path.read_text()
            found = re.findall(rf"\b{variable}\.(?:{names})\b", text)
            assert not found, (
                f"{path}: read {found} from Hooks, or through view_as_base({variable})"
            )
