"""Every rule beside every strategy: it runs, or it is refused with a reason before it runs."""

import pickle
import traceback
from pathlib import Path

import pytest
import torch

from fedlocal import Loop, Vmapped
from fedlocal.rounds.simulation import init_run_state
from fedlocal.rounds.single_round import run_single_round
from fedlocal.slots.mixing import Bucketing, CenteredClipping
from strategies import local_sgd
from tests.support.choices import sample
from tests.support.problems.least_squares import leaves
from tests.support.problems.ragged import simulation
from tests.support.slots.mixing_rules import (
    RULES,
)
from tests.support.strategies_in_conf import CONF, NAMES, strategy_of

pytestmark = pytest.mark.extended

# One for each way in which a method can meet a rule.
QUICK = {"local_sgd", "scaffold", "mime", "vrl_sgd", "choco_sgd", "double_compression", "adacomm"}


def states(sim, rounds=3):
    state = init_run_state(sim)
    for _ in range(rounds):
        state, row, _ = run_single_round(sim, state)
        yield state, row


@pytest.mark.parametrize(
    "name",
    [name if name in QUICK else pytest.param(name, marks=pytest.mark.slow) for name in NAMES],
)
def test_it_runs_or_is_refused(name):
    ran = set()
    for rule in RULES:
        try:
            sim = simulation(strategy_of(name).beside(RULES[rule], None), rounds=3, every=3)
        except ValueError as refusal:
            # By us, and not a library's complaint about a shape or a truth value.
            place = traceback.extract_tb(refusal.__traceback__)[-1].filename
            assert Path(place).is_relative_to(CONF.parent / "fedlocal"), refusal
            assert "\n" not in str(refusal)
            continue
        for state, row in states(sim):
            assert state.divergence == "" and row["answered"] == 5
        ran.add(rule)
    assert ran == {
        "vrl_sgd": set(),
        "choco_sgd": set(),
        "adacomm": set(),
        "double_compression": RULES.keys() - {"median", "trimmed_mean", "bulyan"},
    }.get(name, RULES.keys() if name in QUICK else ran)


@pytest.mark.parametrize(
    "rule", sample(RULES, len(RULES), keep=["bulyan", "centered_clipping", "fltrust"])
)
def test_runtimes_agree(rule):
    ends = []
    for runtime in (Loop(), Vmapped()):
        sim = simulation(local_sgd(0.1, 3).beside(RULES[rule], None), runtime, participation=0.8)
        ends.append([*states(sim)][-1][0].server.anchor)
    # The search for the geometric median ends at about eight digits, wherever rounding has led it.
    torch.testing.assert_close(*ends, rtol=0, atol=1e-8 if rule == "geometric_median" else 1e-12)


def test_a_resumed_run_goes_on_with_its_centre_and_its_groups():
    rule = CenteredClipping(tau=0.1, before=(Bucketing(2),))
    sim = simulation(local_sgd(0.1, 3).beside(rule, None))
    seen = [state for state, _ in states(sim, 4)]
    state = pickle.loads(pickle.dumps(seen[1]))
    for _ in range(2):
        state, _, _ = run_single_round(sim, state)
    for one, other in zip(leaves(state.server), leaves(seen[3].server), strict=True):
        assert torch.equal(one, other)
