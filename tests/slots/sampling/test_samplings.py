"""The cohort of each sampling, and its effect on the model, the ledger and the seconds."""

from dataclasses import replace
from itertools import product

import numpy as np
import pytest
import torch

from fedlocal import Clock, LabelFlip, Loop, Vmapped
from fedlocal.api import prepare
from fedlocal.api.definition import Algorithm, Environment, Observation, Problem
from fedlocal.rounds.messages.payload import check_flower_supports_strategy
from fedlocal.rounds.progress import initial_progress
from fedlocal.rounds.simulation import init_run_state
from fedlocal.runs.checkpoints.checkpoint import Checkpoint, load_checkpoint, save_checkpoint
from fedlocal.runs.record.description import compute_run_identity
from fedlocal.runs.trainers import run_to_completion
from fedlocal.slots.mixing import Median
from fedlocal.slots.sampling import (
    Attendance,
    Candidates,
    Fixed,
    Importance,
    Oort,
    PowerOfChoice,
    RoundRobin,
    UniformSampling,
)
from fedlocal.slots.sampling.adaptive import (
    compute_sampling_probabilities,
    compute_statistical_utility,
    compute_straggler_penalty,
)
from fedlocal.vectors.trees import leaves
from strategies import fedavg
from tests.support.equal_weights import async_local_sgd, local_sgd, slowmo, vrl_sgd
from tests.support.problems import ragged
from tests.support.problems.least_squares import (
    RUNTIMES,
    distance,
    identical_clients,
    least_squares,
    mean_output,
    simulate,
)
from tests.support.runs import final, largest_difference

PROBLEM = least_squares((6, 9, 4, 11, 7, 8, 5, 6))
LR, H = 0.05, 3
METHOD = local_sgd(LR, H)
OURS = (
    *(Fixed(), Fixed([4, 1]), RoundRobin(), PowerOfChoice(), PowerOfChoice(losses="last"), Oort()),
    Importance(),
)


def cohorts(result):
    return [one.clients[one.steps > 0].tolist() for one in result.ledger.records]


def loss(x, client):
    error = PROBLEM.features[client] @ x - PROBLEM.targets[client][:, 0]
    return 0.5 * (error**2).mean()


def trained(x, client, steps=H):
    for _ in range(steps):
        x = x - LR * PROBLEM.gradients[client](x)
    return x


@pytest.mark.extended
def test_the_same_clients_or_all_in_turn():
    def chosen(sampling, participation=0.4):
        return cohorts(simulate(PROBLEM, METHOD, 3, sampling=sampling, participation=participation))

    assert chosen(Fixed()) == [[0, 1, 2]] * 3
    assert chosen(Fixed([6, 1]), 1.0) == [[1, 6]] * 3
    assert chosen(Fixed([6, 1]), 0.125) == [[6]] * 3
    assert chosen(RoundRobin()) == [[0, 1, 2], [3, 4, 5], [0, 6, 7]]


@pytest.mark.extended
@pytest.mark.parametrize("runtime", RUNTIMES)
def test_power_of_choice_by_the_loss_of_the_rounds_model(runtime):
    clock = Clock(latency_seconds=0, bandwidth_bytes=1.0, seconds_per_step=0)
    result = simulate(
        PROBLEM, METHOD, 5, runtime=runtime, sampling=PowerOfChoice(8), participation=0.25,
        clock=clock,
    )  # fmt: skip
    x, met = PROBLEM.start, []
    for _ in range(5):
        met.append(sorted(np.argsort([-loss(x, i) for i in range(8)])[:2]))
        x = np.mean([trained(x, i) for i in met[-1]], axis=0)
    assert cohorts(result) == met and len({*map(tuple, met)}) > 2
    assert distance(result.params, x) < 1e-12
    # The model goes to the 8 candidates, and once more to the 2 members; the loss is one number.
    plain = simulate(PROBLEM, METHOD, 5, sampling=Fixed(), participation=0.25, clock=clock)
    model, header = 7 * 8, plain.ledger.records[0].downlink_bytes[0] - 7 * 8
    for ours, usual in zip(result.ledger.records, plain.ledger.records, strict=True):
        assert ours.downlink_bytes.sum() - usual.downlink_bytes.sum() == 8 * (model + header)
        assert ours.uplink_bytes.sum() - usual.uplink_bytes.sum() == 8 * (8 + header)
    assert result.history[0]["sim_seconds"] > plain.history[0]["sim_seconds"]


def test_power_of_choice_by_the_last_loss_begins_with_those_it_does_not_know():
    sampling = PowerOfChoice(8, "last")
    result = simulate(PROBLEM, METHOD, 6, sampling=sampling, participation=0.25)
    assert sorted(np.concatenate(cohorts(result)[:4])) == list(range(8))
    plain = simulate(PROBLEM, METHOD, 6, participation=0.25)
    assert result.ledger.downlink_bytes == plain.ledger.downlink_bytes


@pytest.mark.extended
def test_candidates_for_every_place_are_a_plain_sampling():
    problem = identical_clients(8)
    plain = simulate(problem, METHOD, 6, participation=0.25)
    for losses in ("fresh", "last"):
        sampling = PowerOfChoice(2, losses)
        assert cohorts(
            simulate(problem, METHOD, 6, sampling=sampling, participation=0.25)
        ) == cohorts(plain)


@pytest.mark.extended
def test_of_candidates_with_equal_losses_none_is_preferred():
    """Sizes 1, 1 and 8: two are drawn in proportion to them, and either takes part."""
    everyone, sizes, rounds = np.arange(3), np.array([1.0, 1.0, 8.0]), 4000
    found, sampling = np.zeros(3), PowerOfChoice(2, "last")
    for t in range(rounds):
        candidates = Candidates(everyone, 3, 1 / 3, 0, t, sizes, lambda clients: clients)
        found[sampling.choose(sampling.init(3), candidates)] += 1
    drawn = 8 / 10 + 2 * 1 / 10 * 8 / 9
    expected = rounds / 2 * np.array([1 - drawn / 2, 1 - drawn / 2, drawn])
    assert np.abs(found - expected).max() < 5 * np.sqrt(rounds / 4)


def counts(sampling, rounds=200, losses=None, seconds=None, norms=None, first=0):
    """How often each of 8 clients is in a cohort of 2, without a model."""
    ones, everyone = np.ones(8), np.arange(8)
    losses, seconds, norms = (ones if one is None else one for one in (losses, seconds, norms))
    state, found = sampling.init(8), np.zeros(8)
    learns = next(leaves(state), None) is not None
    for t in range(rounds):
        candidates = Candidates(everyone, 8, 0.25, 0, t, ones, lambda who: ones[who] / len(who))
        if sampling.polls:
            asked = sampling.ask(state, candidates)
            candidates = candidates._replace(asked=asked, losses=losses[asked])
        who = sampling.choose(state, candidates)
        assert (np.diff(who) > 0).all()
        found[who] += t >= first
        told = Attendance(t, who, who, losses[who], seconds[who], np.full(len(who), 5), norms[who])
        state = sampling.observe(state, told) if learns else state
    return found / (rounds - first)


@pytest.mark.extended
def test_who_takes_part_how_often():
    even = pytest.approx(0.25, abs=0.1)
    loss = np.array([9.0, 1, 1, 1, 1, 1, 1, 1])
    assert counts(UniformSampling(), losses=loss) == even
    # Client 0 is among the 4 candidates in half of the rounds.
    for losses in ("fresh", "last"):
        assert counts(PowerOfChoice(4, losses), losses=loss)[0] == pytest.approx(0.5, abs=0.1)
    assert counts(RoundRobin()) == pytest.approx(0.25)
    assert counts(Oort()) == even
    assert counts(Oort(), losses=loss, first=50)[0] > 0.8
    slow = counts(Oort(), seconds=np.repeat([1.0, 10.0], 4), first=10)
    assert slow[4:].sum() < 0.1 * slow.sum()
    assert counts(Importance()) == even
    often = counts(Importance(), 1000, norms=np.array([1.0, 1, 1, 1, 1, 1, 1, 5]), first=50)
    assert often[7] > 0.8 and often.sum() == pytest.approx(2, abs=0.1)


def test_the_utility_of_oort():
    root_mean_square = np.sqrt(np.mean(np.square([1, 2, 0.5])))
    utility = compute_statistical_utility(np.array([3]), root_mean_square)
    assert utility == pytest.approx(3.9686, abs=5e-5)
    assert utility * compute_straggler_penalty(np.array([20.0]), 10, 2) == pytest.approx(
        0.9922, abs=5e-5
    )


def test_the_best_chances_and_their_variance():
    norms = np.array([1.0, 2, 3, 10])
    chances = compute_sampling_probabilities(norms, 2)
    assert chances == pytest.approx([1 / 6, 1 / 3, 1 / 2, 1])
    for pi, variance in ((chances, 1.375), (np.full(4, 0.5), 7.125)):
        joined = np.array([*product((0, 1), repeat=4)])
        likely = np.prod(np.where(joined, pi, 1 - pi), axis=1)
        moves = joined @ (norms / 4 / pi)
        assert likely @ moves == pytest.approx(4)
        assert likely @ (moves - 4) ** 2 == pytest.approx(variance)


class Given(Importance):
    """Cohorts and chances of the test."""

    met = ()
    pi = np.array([0.2, 0.5, 0.7, 0.9])

    def chances(self, state, candidates):
        return self.pi

    def choose(self, state, candidates):
        return np.array(self.met)


@pytest.mark.extended
@pytest.mark.parametrize("method", [METHOD, fedavg(LR, H)], ids=["uniform", "examples"])
def test_the_expected_move_of_importance_sampling_is_the_full_mean(method):
    few = least_squares((6, 9, 4, 11))
    everyone = simulate(few, method, 1)
    expected = np.zeros(7)
    for joined in product((False, True), repeat=4):
        sampling = Given()
        object.__setattr__(sampling, "met", np.flatnonzero(joined))
        result = simulate(few, method, 1, sampling=sampling)
        expected += np.prod(np.where(joined, Given.pi, 1 - Given.pi)) * result.params.numpy()
    assert distance(expected, everyone.params) < 1e-12


class Scripted(Importance):
    """Chances by the last updates; the cohorts are those of the test, and their chance is kept."""

    def choose(self, state, candidates):
        joined, chances = self.script[candidates.round_index], self.chances(state, candidates)
        self.likely.append(np.prod(np.where(joined, chances, 1 - chances)))
        return np.flatnonzero(joined)


@pytest.mark.extended
def test_importance_sampling_by_the_last_updates_has_the_full_mean_after_several_rounds():
    """The mean over every course that two rounds can take; gradients are the same everywhere."""
    few = least_squares((6, 9), spread=3)
    options = {"loss": mean_output, "participation": 0.5}
    expected, total, chances = np.zeros(7), 0.0, set[float]()
    for script in product(product((False, True), repeat=2), repeat=2):
        sampling = Scripted()
        vars(sampling).update(script=script, likely=[])
        with pytest.warns(UserWarning, match=r"Scripted changes self\.likely"):
            result = simulate(few, fedavg(LR, H), 2, sampling=sampling, **options)
        expected += np.prod(sampling.likely) * result.params.numpy()
        total += np.prod(sampling.likely)
        chances |= {*sampling.likely}
    assert total == pytest.approx(1) and len(chances) > 2
    everyone = simulate(few, fedavg(LR, H), 2, loss=mean_output)
    assert distance(expected, everyone.params) < 1e-12


@pytest.mark.extended
def test_clients_join_independently_with_the_stated_chances():
    everyone, sampling, state = np.arange(8), Importance(), np.array([1.0, 1, 1, 2, 3, 4, 5, 40])
    joined = np.zeros((4000, 8))
    for t in range(len(joined)):
        candidates = Candidates(everyone, 8, 0.4, 0, t, np.ones(8), lambda who: state[who] ** 0 / 8)
        joined[t, sampling.choose(state, candidates)] = 1
    chances = sampling.chances(state, candidates)
    assert (joined / chances).mean(0) == pytest.approx(1, abs=0.1)
    some = chances < 1
    assert abs(np.corrcoef(joined[:, some].T) - np.eye(some.sum())).max() < 0.07


def test_importance_sampling_of_everyone_is_the_mean():
    full = simulate(PROBLEM, METHOD, 2)
    assert torch.equal(simulate(PROBLEM, METHOD, 2, sampling=Importance()).params, full.params)


@pytest.mark.extended
@pytest.mark.parametrize("sampling", OURS, ids=str)
def test_in_every_runtime_and_after_a_resume(sampling, tmp_path):
    method, options = replace(local_sgd(0.1, 2), sampling=sampling), {"participation": 0.6}
    loop, whole = (
        final(ragged.simulation(method, runtime, 6, **options)) for runtime in (Loop(), Vmapped())
    )
    assert largest_difference(loop, whole) < 1e-12
    assert loop.downlink_bytes == whole.downlink_bytes
    sim = ragged.simulation(method, Vmapped(), 6, **options)
    half = replace(sim, rounds=3)
    save_checkpoint(
        tmp_path,
        Checkpoint(compute_run_identity(sim), run_to_completion(half, initial_progress(half))),
    )
    again = run_to_completion(sim, load_checkpoint(tmp_path, torch.device("cpu")).progress).state
    assert largest_difference(again, whole) == 0


@pytest.mark.parametrize(
    ("method", "sampling", "options", "reason"),
    [
        (METHOD, PowerOfChoice(), {"mixing": Median()}, "reports, such as its loss, is true"),
        (METHOD, Oort(), {"mixing": Median()}, "reports, such as its loss, is true"),
        (METHOD, Importance(), {"mixing": Median()}, "breaks that"),
        (slowmo(LR, H), Importance(), {}, "weighted mean of the clients' models"),
        (async_local_sgd(LR, H), RoundRobin(), {}, "timing=asynchronous breaks that"),
        (vrl_sgd(LR, H), Fixed([1]), {}, "every client takes part"),
        (METHOD, Fixed([8]), {}, "names client 8, and the clients are 0 to 7"),
        (METHOD, PowerOfChoice(1), {"participation": 0.5}, "must be from 4"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_refusals(method, sampling, options, reason):
    with pytest.raises(ValueError, match=reason):
        simulate(PROBLEM, method, 1, sampling=sampling, **options)


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (lambda: Fixed([]), r"must name some clients, each once, got \[\]"),
        (lambda: Fixed([1, 1]), "each once"),
        (lambda: Fixed(["a"]), "whole number"),
        (lambda: PowerOfChoice(losses="new"), "must be fresh or last, got 'new'"),
        (lambda: Importance(0), "must be positive"),
        (lambda: Importance(2), r"must be in \(0, 1\], got 2"),
        (lambda: Oort(cut_off=70), r"sampling.cut_off must be in \[0, 1\], got 70"),
    ],
)
def test_settings_that_make_no_sense(make, reason):
    with pytest.raises(ValueError, match=reason):
        make()


def test_fresh_losses_are_refused_on_flower():
    sim = ragged.simulation(replace(METHOD, sampling=PowerOfChoice()))
    with pytest.raises(ValueError, match=r"use sampling.losses=last, or runtime=vmapped"):
        check_flower_supports_strategy(sim)
    check_flower_supports_strategy(
        ragged.simulation(replace(METHOD, sampling=PowerOfChoice(losses="last")))
    )


def test_dishonest_candidates_report_the_loss_of_what_they_train_on():
    attack = LabelFlip(clients=(1,))
    sim = prepare(
        Problem(ragged.small_model(), ragged.ragged_clients()),
        Algorithm(METHOD),
        Environment("loop", "cpu", torch.float64, attack=attack),
        Observation(),
    )
    found = sim.population.compute_losses(sim, init_run_state(sim), np.arange(3))
    model = ragged.small_model().double()
    for client, (x, y) in enumerate(ragged.ragged_clients()[:3]):
        labels = 2 - y if client == 1 else y
        expected = torch.nn.functional.cross_entropy(model(x.double()), labels).detach()
        assert found[client] == pytest.approx(float(expected), abs=1e-12)


@pytest.mark.parametrize(
    ("norms", "expected"),
    [([0, 0, 5], [0.5, 0.5, 1]), ([0, 1, 5], [0, 1, 1]), ([0, 0, 0, 0], [0.5] * 4)],
)
def test_clients_with_zero_updates_fill_an_importance_cohort(norms, expected):
    assert compute_sampling_probabilities(np.array(norms, dtype=float), 2).tolist() == expected
