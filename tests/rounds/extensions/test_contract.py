"""Extensions: a run calls those that it has, in one order, and one of a user's from their file."""

import json
import re
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedlocal
from fedlocal import (
    ClientPrivacy,
    Deadline,
    DropOut,
    Extension,
    Goal,
    Guard,
    LabelFlip,
    Markov,
    leave_out,
)
from fedlocal.builders.run import build
from fedlocal.flower import run_in_process
from fedlocal.flower.client_app import app as client_app
from fedlocal.flower.server_app import app as server_app
from fedlocal.rounds.extensions.base import RoundHooks, collect_round_hooks
from fedlocal.runs.results.timing import explain_clock_dependence
from fedlocal.settings.compose import compose
from strategies import async_local_sgd, local_sgd, scaffold, vrl_sgd
from tests.support.paths import ROOT
from tests.support.problems.ragged import ragged_clients, simulation, small_model, with_options

PAGE = (ROOT / "docs/reference/examples.md").read_text()
MINE = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)[-1]
BENCH = (
    "+extensions.bench._target_=mine.Bench attack=gaussian attack.clients=[2] attack.std=9"
    " guard=skip guard.factor=3 K=6 H=2 partition=iid model=logistic device=cpu"
).split()


def simulate(strategy=None, rounds=2, **given):
    strategy = strategy or local_sgd(0.1, 2)
    return fedlocal.simulate(
        small_model(), ragged_clients(), strategy, rounds, device="cpu", **given
    )


def names(sim):
    return [type(each).__name__ for each in sim.extensions]


def test_a_plain_run_has_the_guard_alone():
    assert names(build(compose("rounds=1").cfg).simulation) == ["StopOnDivergence"]
    assert not any(collect_round_hooks(build(compose("rounds=1 guard=off").cfg).simulation))


def test_one_order_whatever_is_given():
    line = "rounds=1 availability=markov deadline=late faults=dropout attack=sign_flip guard=skip"
    sim = build(compose(f"{line} diagnostics=true sampling=oort participation=0.5").cfg).simulation
    assert names(sim) == [
        "BusyClientFilter", "Failures", "ByzantineAttack", "SkipBadUpdates", "DeadlineCutoff",
        "AvailabilityFilter", "SamplerFeedback", "Diagnostics",
    ]  # fmt: skip
    assert (
        replace(sim, evaluate=replace(sim.evaluate, fine_tune_steps=1)).fine_tuning.extensions == ()
    )


def test_a_users_extension_may_not_have_the_name_of_an_active_builtin_one():
    class StopOnDivergence(Extension):
        def finish(self, sim, now):
            return now

    with pytest.raises(ValueError, match="two extensions are called StopOnDivergence"):
        simulate(extensions=[StopOnDivergence()])


def watcher(calls, points):
    """An extension that notes where it is called, and changes nothing."""

    def at(point):
        return lambda self, *given: (calls.append(point), getattr(Extension, point)(self, *given))[
            1
        ]

    return type("Watcher", (Extension,), {point: at(point) for point in points})()


def test_points_are_called_in_their_order_and_change_nothing():
    calls = []
    given = {"faults": DropOut(0.3), "deadline": Deadline(0.9), "guard": Guard("skip")}
    watched = simulate(extensions=[watcher(calls, RoundHooks._fields)], **given)
    assert calls == [*RoundHooks._fields] * 2
    assert watched.params.equal(simulate(**given).params)


def test_asynchronous_rounds_call_the_points_that_they_have():
    calls, points = [], ("examples", "arrive", "finish", "measure")
    own = watcher(calls, points)
    type(own).breaks = frozenset()
    simulate(async_local_sgd(0.1, 2), rounds=1, extensions=[own], attack=LabelFlip((1,)))
    assert tuple(dict.fromkeys(calls)) == points and calls.count("finish") == 1


@dataclass(frozen=True)
class Norm(Extension):
    def columns(self, sim):
        return {"norm": True}

    def measure(self, sim, now, due):
        return {"norm": float(now.after.server.anchor.norm())} if due else {}


def test_a_measured_column_is_a_goal_also_beside_privacy():
    result = simulate(rounds=9, extensions=[Norm()], goal=Goal("norm", target=0.1, stop=True))
    assert [row["norm"] for row in result.history] == [pytest.approx(float(result.params.norm()))]
    private = simulate(extensions=[Norm()], privacy=ClientPrivacy(noise=1.0, delta=0.01))
    assert private.history[-1]["epsilon"] > 0 < private.history[-1]["norm"]


@pytest.mark.parametrize(
    ("points", "given", "reason"),
    [
        ([], {}, "has none of the methods"),
        (["acept", "measure"], {}, "did you mean accept"),
        (["plan"], {"privacy": ClientPrivacy(noise=1.0, delta=0.01)}, "may only measure"),
        (["available"], {"strategy": vrl_sgd(0.1, 2)}, "every client .* Watcher may break that"),
        (["accept"], {"strategy": async_local_sgd(0.1, 2)}, "asynchronous round does not call"),
        (["finish"], {"privacy": ClientPrivacy(noise=1.0, delta=0.01)}, "may only measure"),
        (["finish"], {"extensions": [Norm(), Norm()]}, "two extensions are called Norm"),
        (["finish"], {"extensions": [Norm]}, "must be a list of fedlocal.Extension"),
    ],
)
def test_what_would_not_be_called_or_be_wrong_is_refused(points, given, reason):
    with pytest.raises(ValueError, match=reason):
        simulate(**{"extensions": [watcher([], points)]} | given)


def mine(point, method, **columns):
    """An extension with one method, which takes the last of its arguments."""
    methods = {point: lambda self, sim, *given: method(given[-1]), "columns": lambda *_: columns}
    return type("Mine", (Extension,), methods)()


def reweighted(now):
    info = now.received.info
    return now._replace(
        received=now.received._replace(info=info._replace(weights=info.weights * 2))
    )


@pytest.mark.extended
@pytest.mark.parametrize(
    ("point", "method", "reason"),
    [
        ("available", lambda ids: None, "nothing"),
        ("available", lambda ids: ids > 0, "not a subset of"),
        ("available", lambda ids: [0, 0, 1], "without repeats"),
        ("available", lambda ids: [0, 99], "not a subset of"),
        ("plan", lambda plan: plan.steps, "not RoundPlan"),
        ("plan", lambda plan: plan._replace(members=plan.members[1:]), "steps for"),
        ("plan", lambda plan: plan._replace(steps=plan.steps * 0), "whole numbers >= 1"),
        ("plan", lambda plan: plan._replace(steps=plan.steps * 0.75), "whole numbers"),
        ("plan", lambda plan: plan._replace(invited=plan.invited[1:]), "changed invited"),
        ("train", lambda plan: plan._replace(steps=plan.steps + 1), "counted already"),
        ("examples", lambda drawn: [rows[:1] for rows in drawn], "shape"),
        ("examples", lambda drawn: [rows * 0 for rows in drawn], "does not hold"),
        ("arrive", lambda answers: answers, "the state and the answers"),
        ("accept", lambda now: now._replace(received=None), "leave_out"),
        ("accept", lambda now: now._replace(answers=now.answers._replace()), "leave_out"),
        ("accept", lambda now: now._replace(left_out=np.array([1])), "leave_out"),
        ("accept", reweighted, "mixing"),
        ("finish", lambda now: now._replace(after=now.before), "changed .* of the RunState"),
        ("finish", lambda now: (now.after.server.anchor.mul_(0.5), now)[1], "in place"),
        ("finish", lambda now: now.with_columns(lr=1), "lr, which its method columns"),
        ("measure", lambda due: 1.0, "not a dict"),
        ("measure", lambda due: {"train_loss": 0}, "does not name"),
        ("measure", lambda due: {"x": np.ones(2)}, "not a number"),
    ],
)
def test_what_an_extension_returns_is_checked(point, method, reason):
    with pytest.raises(ValueError, match=f"Mine.{point} .*{reason}"):
        simulate(extensions=[mine(point, method, x=True)])


@pytest.mark.extended
def test_no_column_of_a_row_can_be_taken():
    given = {"guard": Guard("skip"), "diagnostics": True, "availability": Markov(0.5, 0.1)}
    for column in simulate(**given).history[-1]:
        with pytest.raises(ValueError, match=f"{column}, which is taken"):
            simulate(extensions=[mine("measure", lambda due: {}, **{column: True})])


def test_a_column_says_by_a_bool_what_is_better():
    with pytest.raises(ValueError, match="columns of extension Mine"):
        simulate(extensions=[mine("measure", lambda due: {}, norm="min")])


def test_nothing_is_kept_outside_the_state():
    with pytest.raises(AttributeError, match="sets self"):
        mine("measure", dict).count = 0


@pytest.mark.extended
def test_order_and_kind_of_ids_do_not_matter():
    def halved(plan):
        plan.steps[0] = 1
        return plan._replace(members=plan.members[::-1].tolist(), steps=plan.steps[::-1] * 1.0)

    def tidy(plan):
        return plan._replace(steps=np.r_[1, plan.steps[1:]])

    one, other = (simulate(extensions=[mine("plan", each)]).params for each in (halved, tidy))
    assert one.equal(other) and not one.equal(simulate().params)


@pytest.mark.extended
@pytest.mark.parametrize("share", [slice(1), slice(None)])
def test_an_update_that_is_left_out_is_as_none(share):
    out = list(range(len(ragged_clients())))[share]
    accept = {"accept": lambda self, sim, now: leave_out(sim, now, out)}
    left = simulate(scaffold(0.1, 2), 3, extensions=[type("Mine", (Extension,), accept)()])
    absent = simulate(scaffold(0.1, 2), 3, faults=DropOut(outages=[(k, 0) for k in out]))
    assert left.params.allclose(absent.params, rtol=0, atol=1e-14)


@pytest.mark.extended
def test_a_run_that_an_extension_steered_gets_no_other_clock():
    sim = simulation(local_sgd(0.1, 2))
    assert explain_clock_dependence(with_options(sim, extensions=[Norm()])) == ""
    assert "an extension" in explain_clock_dependence(
        with_options(sim, extensions=[watcher([], ["plan"])])
    )


@pytest.mark.extended
def test_the_extension_of_the_page_benches_a_client_and_goes_on_to_the_bit(cli, here):
    (here / "mine.py").write_text(MINE)
    assert cli(*BENCH, "rounds=10", "hydra.run.dir=whole").code == 0
    rows = pd.read_csv("whole/metrics.csv")
    assert rows.left_out.tolist() == [1, 1, 0, 0, 0, 0, 0, 1, 1, 0]
    assert rows.benched.tolist() == [0, 1, 1, 1, 1, 1, 0, 0, 1, 1]
    assert cli(*BENCH, "rounds=4", "checkpoint.keep=true", "hydra.run.dir=parts").code == 0
    assert cli("resume=parts", "rounds=10").code == 0
    config = {"overrides": " ".join([*BENCH, "rounds=10"]), "folder": "nodes", "sweep": ""}
    run_in_process(server_app, client_app, 2, config)
    whole, parts = (json.loads(Path(f, "summary.json").read_text()) for f in ("whole", "parts"))
    assert parts["params_sha256"] == whole["params_sha256"]
    assert pd.read_csv("nodes/metrics.csv").benched.equals(rows.benched)
