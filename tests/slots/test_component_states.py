"""Components that learn: a sampling from earlier rounds, a correction from earlier steps."""

from dataclasses import dataclass, replace
from typing import ClassVar, NamedTuple

import numpy as np
import pytest
import torch
from torch import Tensor

from fedlocal import Clock, Deadline, DropOut, Vmapped
from fedlocal.rounds.progress import initial_progress
from fedlocal.runs.checkpoints.checkpoint import Checkpoint, load_checkpoint, save_checkpoint
from fedlocal.runs.record.description import compute_run_identity
from fedlocal.runs.trainers import run_to_completion
from fedlocal.slots import Correction
from fedlocal.slots.period import Epochs
from fedlocal.slots.sampling import Attendance, UniformSampling
from tests.support.equal_weights import local_sgd
from tests.support.flower.rig import Rig, in_process
from tests.support.problems import ragged
from tests.support.problems.least_squares import (
    RUNTIMES,
    distance,
    least_squares,
    repeated_rows,
    simulate,
)
from tests.support.problems.ragged import with_options
from tests.support.slots.stateful import (
    HighestLoss,
    SecondModel,
)

PROBLEM = least_squares()
LR, H = 0.05, 3
NOBODY = np.zeros(0)


@dataclass(frozen=True)
class Watched(UniformSampling):
    """Keeps what it is told."""

    def init(self, num_clients):
        return Attendance(-1, NOBODY, NOBODY, NOBODY, NOBODY)

    def observe(self, state, attendance):
        return attendance


BY_LOSS = replace(local_sgd(LR, H), sampling=HighestLoss())


@pytest.mark.parametrize("runtime", RUNTIMES)
def test_clients_are_chosen_by_their_losses(runtime):
    result = simulate(PROBLEM, BY_LOSS, 8, runtime=runtime, participation=0.4)
    x, known, met = PROBLEM.start, np.full(5, np.inf), []
    for _ in range(8):
        members, models = sorted(np.argsort(-known, kind="stable")[:2]), []
        for i in members:
            y, losses = x, []
            for _ in range(H):
                error = PROBLEM.features[i] @ y - PROBLEM.targets[i][:, 0]
                losses.append(0.5 * (error**2).mean())
                y = y - LR * PROBLEM.gradients[i](y)
            models.append(y)
            known[i] = np.mean(losses)
        met.append(members)
        x = np.mean(models, axis=0)
    assert [record.clients.tolist() for record in result.ledger.records] == met
    assert len({*map(tuple, met)}) > 3
    assert distance(result.params, x) < 1e-12


@pytest.mark.extended
def test_what_a_sampling_is_told():
    sim = ragged.simulation(
        replace(local_sgd(LR, 2), sampling=Watched()), rounds=1, faults=DropOut(outages=[[1, 0]])
    )
    clock = Clock(seconds_per_step=[1, 2, 3, 4, 5], latency_seconds=0, bandwidth_bytes=np.inf)
    sim = with_options(sim, clock=clock, deadline=Deadline(7.0, "next_round"))
    told = run_to_completion(sim, initial_progress(sim)).state.sampling
    # Client 1 does not answer, and those after 2 are late.
    assert (told.round_index, told.invited.tolist()) == (0, [0, 1, 2, 3, 4])
    assert (told.clients.tolist(), told.seconds.tolist()) == ([0, 2], [2, 6])
    assert told.losses.shape == (2,) and (told.losses > 0).all()


@pytest.mark.extended
def test_its_state_is_in_checkpoints_and_on_the_server_of_nodes(tmp_path):
    sim = ragged.simulation(BY_LOSS, rounds=6, participation=0.4)
    _, whole, ledger = in_process(sim)
    half = replace(sim, rounds=3)
    progress = run_to_completion(half, initial_progress(half))
    save_checkpoint(tmp_path, Checkpoint(compute_run_identity(sim), progress))
    loaded = load_checkpoint(tmp_path, torch.device("cpu"))
    again = run_to_completion(sim, loaded.progress).state
    _, remote, on_nodes = Rig(sim, 2).run()
    for state in (again, remote):
        assert np.array_equal(state.sampling, whole.sampling)
        assert torch.equal(state.server.anchor, whole.server.anchor)
    for one, other in zip(on_nodes.records, ledger.records, strict=True):
        assert np.array_equal(one.clients, other.clients)


class Last(NamedTuple):
    x: Tensor
    direction: Tensor


@dataclass(frozen=True)
class Recursive(Correction):
    """STEM's direction: the last one, moved by the change of the gradient."""

    keep: float
    updates_state: ClassVar[bool] = True

    def init(self, x):
        return Last(x, torch.zeros_like(x))

    def correct(self, grad, x, state, view):
        direction = grad + self.keep * (state.direction - view.gradient(state.x))
        return direction, Last(x, direction)


@pytest.mark.extended
@pytest.mark.parametrize("runtime", [*RUNTIMES, Vmapped(program="recorded")], ids=str)
def test_corrections_that_change_with_the_steps(runtime):
    # Clients take different numbers of steps: the state of one that has finished stays.
    problem, options = repeated_rows(), {"runtime": runtime, "batch_size": 3}
    method = local_sgd(LR, Epochs(1))
    second = simulate(problem, replace(method, correction=SecondModel(0.1, 0.5)), 4, **options)
    stem = simulate(problem, replace(method, correction=Recursive(0.7)), 4, **options)

    steps = second.ledger.records[0].steps
    assert len({*steps.tolist()}) > 1
    x, own = problem.start, np.tile(problem.start, (5, 1))
    z, last, direction = problem.start, own.copy(), np.zeros_like(own)
    for _ in range(4):
        models, others = [], []
        for i, gradient in enumerate(problem.gradients):
            y, w = x, z
            for _ in range(steps[i]):
                y = y - LR * gradient(y)
                own[i] = own[i] - 0.1 * (gradient(own[i]) + 0.5 * (own[i] - x))
                direction[i] = gradient(w) + 0.7 * (direction[i] - gradient(last[i]))
                last[i], w = w, w - LR * direction[i]
            models.append(y)
            others.append(w)
        x, z = np.mean(models, axis=0), np.mean(others, axis=0)
    assert distance(second.params, x) < 1e-12
    assert distance(second.client_states.correction, own) < 1e-12
    assert distance(stem.params, z) < 1e-12


def test_a_correction_that_returns_nothing_is_named():
    class Forgetful(Correction):
        def correct(self, grad, x, state, view):
            pass

    with pytest.raises(ValueError, match=r"Forgetful\.correct returned None"):
        simulate(PROBLEM, replace(local_sgd(LR, H), correction=Forgetful()), 1)


def test_a_correction_says_whether_it_returns_a_state():
    class Silent(SecondModel):
        updates_state = False

    with pytest.raises(ValueError, match="returned a direction and a state, and its updates_state"):
        simulate(PROBLEM, replace(local_sgd(LR, H), correction=Silent(0.1, 0.5)), 1)
