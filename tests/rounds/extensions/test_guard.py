"""One bad client: the run ends and names it, or goes on as if the client had not answered."""

from dataclasses import replace
from itertools import cycle

import numpy as np
import pytest
import torch

import fedlocal
from fedlocal import DropOut, Evaluate, Guard, Loop, Vmapped
from fedlocal.rounds.extensions.guard import find_bad_updates, has_finite_norms
from fedlocal.rounds.progress import initial_progress
from fedlocal.rounds.synchronous import plan_round
from fedlocal.runs.trainers import run_to_completion
from fedlocal.utils.files.folder_lock import lock_folder
from strategies import choco_sgd, fedopt, mime, sparq_sgd
from tests.support.equal_weights import (
    async_local_sgd,
    double_compression,
    local_sgd,
    minibatch_sgd,
    scaffold,
    slowmo,
    vrl_sgd,
)
from tests.support.flower.rig import Rig
from tests.support.problems.least_squares import (
    constant_gradients,
    distance,
    least_squares,
    leaves,
    mean_output,
)
from tests.support.problems.least_squares import simulate as simulated
from tests.support.problems.ragged import simulation, with_options

BAD = 3
LONELY = (
    local_sgd(0.1, 3),
    scaffold(0.1, 3),
    double_compression(0.1, 3),
    slowmo(0.1, 3),
    fedopt(0.1, 3),
    mime(0.1, 3),
)


def spoiled(sim, value=np.inf):
    """The run with one value of one client's examples replaced."""
    # Tried with the examples as they were: tests/support/shortcuts/tried_once.py keeps the outcome.
    assert sim.can_pad
    x = sim.objective.x.clone()
    x[int(sim.clients.examples(BAD)[0]), 0] = value
    return replace(sim, objective=replace(sim.objective, x=x), train=None)


def finished(sim):
    return run_to_completion(sim, initial_progress(sim))


def over_nodes(sim):
    rig = Rig(sim, 2)
    with rig.grid.use_run_identity():
        return finished(rig.over_nodes())


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("runtime", [Loop(), Vmapped()])
@pytest.mark.parametrize("make", [local_sgd, vrl_sgd, scaffold, mime, choco_sgd, async_local_sgd])
def test_a_bad_client_ends_the_run_and_is_named(make, runtime):
    ended = finished(spoiled(simulation(make(), runtime, rounds=6, every=6)))
    assert len(ended.history) < 6
    assert f"client {BAD} is not finite" in ended.state.divergence
    # The last round has an evaluation, although none was due.
    assert not np.isfinite(ended.history[-1]["test_loss"] or np.nan)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("strategy", "runtime"), list(zip(LONELY, cycle([Loop(), Vmapped()]), strict=False))
)
def test_a_skipped_client_is_one_that_does_not_answer(strategy, runtime):
    """The same bits as a run in which the client is silent, also where clients keep a state."""
    sim = simulation(strategy, runtime, rounds=5)
    skipped = finished(spoiled(with_options(sim, guard=Guard("skip"))))
    silent = finished(with_options(sim, faults=DropOut(outages=[[BAD, 0]])))
    assert all(
        torch.equal(a, b)
        for a, b in zip(leaves(skipped.state.server), leaves(silent.state.server), strict=True)
    )
    assert [row["left_out"] for row in skipped.history] == [1] * 5
    assert [row["answered"] for row in skipped.history] == [4] * 5
    # Its message was sent and is counted.
    ours, theirs = (ended.state.uplink_bytes for ended in (skipped, silent))
    assert ours == theirs * 5 // 4


@pytest.mark.extended
@pytest.mark.parametrize("mode", ["stop", "skip", "clip", "off"])
def test_nodes_do_the_same(mode):
    sim = spoiled(with_options(simulation(local_sgd(0.1, 3), rounds=4), guard=Guard(mode)))
    here, there = finished(sim), over_nodes(sim)
    assert here.state.divergence == there.state.divergence
    for ours, theirs in zip(leaves(here.state.server), leaves(there.state.server), strict=True):
        torch.testing.assert_close(ours, theirs, rtol=0, atol=0, equal_nan=True)
    assert len(here.history) == len(there.history) == (1 if mode == "stop" else 4)


@pytest.mark.extended
def test_a_client_returns_with_the_state_of_its_last_counted_round():
    """Only the third round is spoiled; on nodes the state before it is the one on disk."""
    sim = with_options(simulation(scaffold(0.1, 3), rounds=6), guard=Guard("skip"))
    silent = finished(with_options(sim, faults=DropOut(outages=[[BAD, 2, 3]])))

    def with_bad_third_round(sim):
        progress = run_to_completion(replace(sim, rounds=2), initial_progress(sim))
        progress = run_to_completion(
            replace(spoiled(sim), rounds=3, population=sim.population), progress
        )
        return run_to_completion(sim, progress)

    ended = with_bad_third_round(sim)
    assert [row["left_out"] for row in ended.history] == [0, 0, 1, 0, 0, 0]
    assert torch.equal(ended.state.server.anchor, silent.state.server.anchor)


def test_a_long_update_is_left_out_from_five_clients_on():
    """Gradients 1, 1, 1, 1 and 50: the last is above 10 medians, and below 100."""
    vectors = np.ones((5, 3))
    vectors[4] *= 50

    def answered(vectors, factor):
        problem, guard = constant_gradients(vectors), Guard("skip", factor)
        result = simulated(problem, local_sgd(0.1, 2), 2, loss=mean_output, guard=guard)
        return [row["answered"] for row in result.history]

    assert answered(vectors, 10.0) == [4, 4]
    assert answered(vectors, 100.0) == answered(vectors, None) == [5, 5]
    assert answered(vectors[1:], 10.0) == [4, 4], "four clients have no trusted median"


def test_a_long_update_ends_the_run_if_asked():
    vectors = np.ones((5, 3))
    vectors[4] *= 50
    problem, guard = constant_gradients(vectors), Guard("stop", 10.0)
    result = simulated(problem, local_sgd(0.1, 2), 4, loss=mean_output, guard=guard)
    assert len(result.history) == 1 and result.is_finished
    assert "client 4 is not finite or much larger in norm than the others" in result.divergence


def test_clipped_updates_by_hand():
    """Each update is -0.2 times a constant gradient, shortened to a norm of 0.5."""
    vectors = np.array([[3.0, 4.0], [0.3, 0.4], [0.0, 10.0]])
    problem = constant_gradients(vectors)
    guard = Guard("clip", norm=0.5)
    result = simulated(problem, local_sgd(0.1, 2), 1, loss=mean_output, guard=guard)
    move = np.mean([[0.3, 0.4], [0.06, 0.08], [0.0, 0.5]], axis=0)
    assert distance(result.params, problem.start - move) < 1e-6


@pytest.mark.extended
def test_a_loss_that_grows_is_said_once(capsys):
    simulated(least_squares(), local_sgd(1.0, 5), 8)
    lines = [line for line in capsys.readouterr().err.splitlines() if "the clients' loss" in line]
    assert len(lines) == 1 and "a smaller lr usually helps" in lines[0]


@pytest.mark.extended
@pytest.mark.parametrize("rounds", [3, 50])
def test_a_run_without_any_answer_warns_once(capsys, rounds):
    result = simulated(least_squares(), local_sgd(0.1, 2), rounds, faults=DropOut(1.0))
    assert np.array_equal(result.params, least_squares().start)
    lines = capsys.readouterr().err.splitlines()
    assert [
        line
        for line in lines
        if f"no client's update has been aggregated in {min(rounds, 20)}" in line
    ]
    assert sum("still the initial one" in line for line in lines) == 1
    simulated(least_squares(), local_sgd(0.1, 2), rounds, faults=DropOut(0.5))
    assert "no client's update" not in capsys.readouterr().err


def test_a_diverging_run_names_the_step_size(capsys):
    result = simulated(least_squares(), local_sgd(1e300, 5), 8, evaluate=Evaluate(every=8))
    assert "no client's update is finite; a smaller lr" in result.divergence
    assert f"after round {len(result.history)}: {result.divergence}" in capsys.readouterr().err


def test_a_model_whose_norm_overflows_is_not_finite():
    """Its next gradients would not be finite, and those of the client that caused it are known."""
    assert has_finite_norms((torch.full((4,), 1e18), (torch.ones(2),)))
    assert not has_finite_norms((torch.ones(2), torch.full((4,), 3e38)))
    assert not has_finite_norms((torch.ones(2), torch.tensor([1.0, np.inf])))


@pytest.mark.extended
@pytest.mark.parametrize("make", [local_sgd, mime, minibatch_sgd, sparq_sgd])
def test_huge_values_of_one_client_are_traced_to_it(make):
    """In float32; the model becomes NaN a round later, or only the client's own does."""
    clients = [(torch.randn(8, 3), torch.randint(0, 2, (8,))) for _ in range(6)]
    clients[BAD][0][:] *= 1e30
    result = fedlocal.simulate(torch.nn.Linear(3, 2), clients, make(), 6, device="cpu")
    assert f"client {BAD} is not finite" in result.divergence


def test_a_run_without_any_good_update_ends():
    guard = Guard("skip")
    result = simulated(least_squares(), local_sgd(1e300, 5), 8, guard=guard)
    assert "no client's update is finite; a smaller lr" in result.divergence


@pytest.mark.extended
def test_only_one_run_at_a_time_uses_a_folder(tmp_path):
    with lock_folder(tmp_path), pytest.raises(BlockingIOError, match="is in use by process"):
        simulated(least_squares(), local_sgd(0.1, 5), 2, resume=tmp_path)


def test_a_resumed_run_has_the_same_settings_around_it(tmp_path):
    simulated(least_squares(), local_sgd(0.1, 5), 2, resume=tmp_path)
    for other in ({"guard": Guard("skip")}, {"participation": 0.5}, {"faults": DropOut(0.1)}):
        with pytest.raises(ValueError, match=f"another run: {next(iter(other))}"):
            simulated(least_squares(), local_sgd(0.1, 5), 4, resume=tmp_path, **other)


def test_reports_of_slots_are_checked_too():
    """A momentum that is not finite spoils the server's mean, although the model is sound."""
    sim = simulation(local_sgd(0.1, 3, momentum=0.9, buffers="average"))
    state = finished(sim).state
    _, answers = sim.population.train(sim, state, plan_round(sim, state))
    uploads = answers.uploads
    next(leaves(uploads.inner))[1, 0] = np.inf
    assert find_bad_updates(sim, uploads, answers.noise).tolist() == [
        False,
        True,
        False,
        False,
        False,
    ]


@pytest.mark.parametrize(
    ("guard", "strategy", "words"),
    [
        ("skip", vrl_sgd(), "needs every client in every round; use guard=stop"),
        ("clip", async_local_sgd(), "needs every client"),
        ("clip", scaffold(), "use guard=skip"),
    ],
)
def test_refused(guard, strategy, words):
    with pytest.raises(ValueError, match=words):
        simulated(least_squares(), strategy, 1, guard=Guard(guard))


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"mode": "halt"}, "guard must be stop, skip, clip, off, got 'halt'"),
        ({"factor": 1}, "guard.factor must be above 1, got 1"),
        ({"norm": 0}, "guard.norm must be positive"),
        ({"loss": 0.5}, "guard.loss must be above 1"),
    ],
)
def test_invalid_options(arguments, words):
    with pytest.raises(ValueError, match=words):
        Guard(**arguments)
