"""Privacy of clients: the private mean, its cohorts, and whole runs."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

import fedlocal
from fedlocal import Checkpointing, ClientPrivacy, Deadline, DropOut, Evaluate, Goal, Guard, Markov
from fedlocal.rounds.privacy_accounting import Account, PoissonCohorts
from fedlocal.slots import Round, Updates
from fedlocal.slots.mixing import AdaptivelyClippedMean, MeanOfNoisyChanges, Median, PrivateMean
from fedlocal.slots.mixing.private import sum_clipped_rows
from fedlocal.slots.sampling import (
    Importance,
    Oort,
    PoissonSampling,
    PowerOfChoice,
    RoundRobin,
    UniformSampling,
)
from strategies import fednova, mime
from tests.support.equal_weights import feddyn, local_sgd, scaffold, slowmo
from tests.support.problems.least_squares import least_squares, leaves, simulate

pytest.importorskip("dp_accounting")

PROBLEM = least_squares()
ROWS = torch.tensor([[3.0, 4.0], [0.6, 0.8], [-1.0, 0.0]], dtype=torch.float64)


def info_of(round_index: int = 0, seed: int = 0, count: int = 3) -> Round:
    ones = torch.ones(count, dtype=torch.float64)
    return Round(round_index, ones[:, None], ones / count, 0.1, ones[0], ones, ones, seed=seed)


def test_the_worked_example():
    mean = PrivateMean(clip=2, noise=0, expected=3, num_clients=30)
    released, _ = mean.screen((), Updates(ROWS), info_of())
    np.testing.assert_allclose(sum_clipped_rows(ROWS, 2), [0.8, 2.4])
    np.testing.assert_allclose(released.changes, [[0.8 / 3, 0.8]])


def test_the_noise_has_the_deviation_of_the_formula():
    mean = PrivateMean(clip=2, noise=1.1, expected=3, num_clients=30)
    rows = torch.zeros(3, 40_000, dtype=torch.float64)
    first, second = (mean.rule((), rows, info_of(t))[0] for t in (0, 1))
    assert first.std().item() == pytest.approx(0.7333, rel=0.02)
    assert abs(torch.corrcoef(torch.stack([first, second]))[0, 1]) < 0.02
    assert torch.equal(first, mean.rule((), rows, info_of(0))[0])
    assert not torch.equal(first, mean.rule((), rows, info_of(0, seed=1))[0])


def test_the_worked_examples_of_adaptive_clipping():
    mean = AdaptivelyClippedMean(clip=1, noise=0, expected=4, num_clients=40)
    start = mean.init(torch.zeros(1, dtype=torch.float64), 40)
    for norms, expected in (([0.5, 0.9, 1.2, 3], 1.0), ([0.5, 0.9, 0.8, 3], 0.9512)):
        _, clip = mean.rule(start, torch.tensor(norms, dtype=torch.float64)[:, None], info_of())
        assert clip.item() == pytest.approx(expected, abs=1e-4)
    split = AdaptivelyClippedMean(noise=1, expected=50, num_clients=1000)
    assert (split.count_noise, split.change_noise) == (2.5, pytest.approx(1.0206, abs=1e-4))


def test_an_adaptive_clip_settles_at_the_median_norm():
    rng = np.random.default_rng(0)
    mean = AdaptivelyClippedMean(clip=0.1, noise=0.5, expected=100, num_clients=1000)
    clip = torch.tensor(0.1)
    for t in range(150):
        norms = torch.from_numpy(rng.lognormal(size=100)).float()
        _, clip = mean.rule(clip, norms[:, None], info_of(t))
    assert clip.item() == pytest.approx(1, rel=0.2)


@pytest.mark.parametrize(("count", "deviation"), [(4, 2.0), (9, 3.0)])
def test_noise_of_clients_adds_up(count, deviation):
    """Four are enough for the deviation z C = 2 of the sum; more add more."""
    mean = MeanOfNoisyChanges(clip=2, noise=1, expected=1, num_clients=20, least=4)
    rows = torch.zeros(count, 20_000, dtype=torch.float64)
    assert mean.rule((), rows, info_of())[0].std().item() == pytest.approx(deviation, rel=0.02)
    assert mean.combines(4) and not mean.combines(3)


@pytest.mark.extended
def test_a_round_with_too_little_noise_of_clients_changes_nothing():
    privacy = ClientPrivacy(place="clients")
    options = {"participation": 0.4, "privacy": privacy, "faults": DropOut(outages=[[0, 0]])}
    result = simulate(PROBLEM, local_sgd(0.05, 4), 8, **options)
    losses = [row["train_loss"] for row in result.history]
    moved = [losses[t] != losses[t - 1] for t in range(1, 8)]
    assert moved == [row["answered"] == 2 for row in result.history[1:]] and not all(moved)
    assert result.privacy["sampling"] == "2 of 5 clients without replacement"


def test_one_client_moves_the_sum_by_no_more_than_the_clip():
    rows = torch.tensor([[1e30, 0.0], [float("nan"), 1.0], [float("inf"), 0.0]])
    for row in rows:
        assert sum_clipped_rows(torch.stack([row, rows[0]]), 2).norm() <= 4 * (1 + 1e-6)
    assert sum_clipped_rows(rows[1:], 2).tolist() == [0, 0]
    assert sum_clipped_rows(rows[:0], 2).tolist() == [0, 0]


def test_what_components_know_of_a_round_is_the_same_for_any_cohort():
    mean = PrivateMean(expected=3, num_clients=30)
    few, many = (mean.screen_info(info_of(count=n)) for n in (1, 7))
    for one, other in zip(few, many, strict=True):
        assert one is other or torch.equal(torch.as_tensor(one), torch.as_tensor(other))
    assert few.fraction == 0.1


@pytest.mark.extended
@pytest.mark.parametrize("make", [local_sgd, slowmo])
def test_without_noise_and_clipping_it_is_the_method_to_the_bit(make):
    plain = simulate(PROBLEM, make(0.05, 4), 5)
    private = simulate(PROBLEM, make(0.05, 4), 5, privacy=ClientPrivacy(clip=1e9, noise=0))
    assert torch.equal(plain.params, private.params)
    assert private.history[-1]["epsilon"] is None


def test_poisson_cohorts():
    sampling = PoissonSampling()
    cohorts = [sampling.cohort(200, 0.1, seed=3, round_index=t) for t in range(400)]
    sizes = np.array([len(cohort) for cohort in cohorts])
    assert sizes.mean() == pytest.approx(20, abs=1) and sizes.var() == pytest.approx(18, rel=0.25)
    each = np.bincount(np.concatenate(cohorts), minlength=200)
    assert each.min() > 15 and each.max() < 70
    for t, cohort in enumerate(cohorts[:50]):
        kept = PoissonSampling(bound=18).cohort(200, 0.1, seed=3, round_index=t)
        assert len(kept) == min(len(cohort), 18) and set(kept) <= set(cohort)
    assert sampling.cohort(5, 1.0, 0, 0).tolist() == [0, 1, 2, 3, 4]


@pytest.mark.extended
def test_a_round_without_clients_releases_noise_all_the_same():
    privacy = ClientPrivacy(clip=1, noise=1)
    result = simulate(PROBLEM, local_sgd(0.05, 4), 12, participation=0.2, privacy=privacy)
    rows = result.history
    empty = [t for t, row in enumerate(rows) if row["answered"] == 0]
    assert empty and all(row["local_steps"] == 4 * (t + 1) for t, row in enumerate(rows))
    losses = [row["train_loss"] for row in rows]
    assert all(losses[t] != losses[t - 1] for t in empty if t)


@pytest.mark.parametrize("make", [scaffold, feddyn])
def test_controls_read_the_released_row(make):
    """One client with wild data moves the model no further than the clip allows."""
    wild = replace(PROBLEM, targets=(PROBLEM.targets[0] * 1e4, *PROBLEM.targets[1:]))
    privacy = ClientPrivacy(clip=0.5, noise=0)
    honest, other = (
        simulate(given, make(0.01, 2), 1, privacy=privacy).server_state for given in (PROBLEM, wild)
    )
    assert 0 < (honest.anchor - other.anchor).norm() <= 2 * 0.5 / 5 + 1e-9
    for one, two in zip(leaves(honest.correction), leaves(other.correction), strict=True):
        assert (one - two).norm() <= 2 * 0.5 / 5 / 0.01


@pytest.mark.extended
def test_the_budget_ends_the_run_before_the_round_that_would_exceed_it():
    privacy = ClientPrivacy(clip=1, noise=1)
    goal, every = Goal("epsilon", 6.0), Evaluate(every=1)
    result = simulate(
        PROBLEM,
        local_sgd(0.05, 4),
        100,
        participation=0.2,
        privacy=privacy,
        goal=goal,
        evaluate=every,
    )
    spent = [row["epsilon"] for row in result.history]
    assert result.is_finished and 1 < len(spent) < 100 and spent[-1] <= 6
    more = simulate(PROBLEM, local_sgd(0.05, 4), len(spent) + 1, participation=0.2, privacy=privacy)
    assert more.history[-1]["epsilon"] > 6
    assert [row["epsilon"] for row in more.history[:-1]] == spent


@pytest.mark.extended
def test_the_account_goes_on_after_an_extension(tmp_path):
    given = {"privacy": ClientPrivacy(clip=1, noise=1, seed=0), "participation": 0.4}
    whole = simulate(PROBLEM, local_sgd(0.05, 4), 6, **given)
    keep = {"checkpoint": Checkpointing(every=2, keep=True), "resume": tmp_path}
    simulate(PROBLEM, local_sgd(0.05, 4), 4, **given, **keep)
    extended = simulate(PROBLEM, local_sgd(0.05, 4), 6, **given, **keep)
    assert torch.equal(whole.params, extended.params)
    assert [row["epsilon"] for row in whole.history] == [row["epsilon"] for row in extended.history]


@pytest.mark.extended
def test_more_rounds_for_one_epsilon_name_the_way(tmp_path):
    private = ClientPrivacy(epsilon=30.0, delta=1e-3)
    given = {"resume": tmp_path, "checkpoint": Checkpointing(every=2, keep=True)}
    simulate(PROBLEM, local_sgd(0.05, 2), 2, **given, privacy=private)
    with pytest.raises(ValueError, match="the budget covers no more"):
        simulate(PROBLEM, local_sgd(0.05, 2), 4, **given, privacy=private)
    with pytest.raises(ValueError, match="does not cover 4 rounds"):
        simulate(PROBLEM, local_sgd(0.05, 2), 4, **given, privacy=replace(private, rounds=2))


def test_noise_that_hides_the_clients_is_named(caplog, capsys):
    options = {"participation": 0.01, "privacy": ClientPrivacy(), "guard": Guard(loss=2)}
    simulate(PROBLEM, local_sgd(0.05, 4), 3, **options)
    assert "0.05 clients are expected in a round" in caplog.text
    assert "the noise is 20 times privacy.clip" in caplog.text
    said = capsys.readouterr().err
    assert "the initial one except for the privacy noise" in said


def test_the_report_states_the_guarantee():
    result = simulate(
        PROBLEM, local_sgd(0.05, 4), 3, participation=0.4, privacy=ClientPrivacy(noise=2)
    )
    found = result.summary()["privacy"]
    assert found["epsilon"] == result.history[-1]["epsilon"] == result.summary()["epsilon"]
    assert found["protected"] == "a client" and found["clip"] == 1 and found["noise"] == 2
    assert found["sampling"] == "Poisson, each client with probability 0.4"
    assert "added or removed" in found["neighbours"] and found["accountant"].startswith("dp-acc")


@pytest.mark.parametrize(
    ("strategy", "options", "said"),
    [
        (scaffold(0.05, 4, option="I"), {}, "reads a report of each client"),
        (mime(0.05, 4), {}, "reads the clients' gradients"),
        (mime(0.05, 4, lite=True), {}, "reads a report of each client"),
        (local_sgd(0.05, 4, momentum=0.9, buffers="average"), {}, "strategy.buffers=reset"),
        (local_sgd(0.05, 4), {"mixing": Median()}, "leave one of the two out"),
        (fednova(0.05, 4), {}, "privacy needs a server that averages models"),
        (local_sgd(0.05, 4), {"guard": Guard("skip", factor=3)}, "guard.factor=3"),
        (local_sgd(0.05, 4), {"deadline": Deadline(1.0, "next_round")}, "use late=drop"),
        (local_sgd(0.05, 4), {"deadline": Deadline(1.0, "partial")}, "same number of local steps"),
        (local_sgd(0.05, 4), {"goal": Goal("train_loss", 0.1)}, "goal.metric=train_loss"),
        (local_sgd(0.05, 4), {"sampling": PowerOfChoice()}, "reads what clients report"),
        (local_sgd(0.05, 4), {"sampling": Oort()}, "reads what clients report"),
        (local_sgd(0.05, 4), {"sampling": Importance()}, "reads what clients report"),
        (local_sgd(0.05, 4), {"goal": Goal("epsilon", 0.01)}, "allows no round"),
    ],
)
def test_other_releases_are_refused_by_name(strategy, options, said):
    with pytest.raises(ValueError, match=said):
        simulate(PROBLEM, strategy, 2, privacy=ClientPrivacy(), **options)


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"noise": 1, "epsilon": 8}, "leave one of them out"),
        ({"noise": -1}, "privacy.noise must be >= 0"),
        ({"clip": 0}, "privacy.clip must be positive"),
        ({"epsilon": 0}, "privacy.epsilon must be positive"),
        ({"clip": "median"}, "must be a number or adaptive"),
        ({"place": "clients", "clip": "adaptive"}, "keep privacy.place=server"),
        ({"answers": 3}, "is for privacy.place=clients"),
        ({"delta": 1}, "privacy.delta must be in"),
        ({"delta": 0.3}, "large enough to reveal one of the 5 clients"),
        ({"epsilon": 1e9}, "protects nobody"),
    ],
)
def test_impossible_numbers(options, said):
    with pytest.raises(ValueError, match=said):
        simulate(PROBLEM, local_sgd(0.05, 4), 2, privacy=ClientPrivacy(**options))


def test_absent_clients_make_the_others_more_likely_in_a_cohort_of_fixed_size():
    options = {"participation": 0.4, "privacy": ClientPrivacy(), "availability": Markov()}
    with pytest.raises(ValueError, match="use sampling=poisson"):
        simulate(PROBLEM, local_sgd(0.05, 4), 2, sampling=UniformSampling(), **options)
    simulate(PROBLEM, local_sgd(0.05, 4), 2, **options)


def test_a_known_order_hides_nobody():
    result = simulate(
        PROBLEM, local_sgd(0.05, 4), 2, participation=0.4, privacy=ClientPrivacy(),
        sampling=RoundRobin(),
    )  # fmt: skip
    assert result.history[-1]["epsilon"] == Account(PoissonCohorts(5, 1.0), 1.0, 1e-5).epsilon(2)
    assert (
        result.privacy["sampling"]
        == "RoundRobin, with public cohorts (no amplification by sampling)"
    )


@pytest.mark.extended
def test_cohorts_of_fixed_size_cost_more():
    costs = [
        simulate(
            PROBLEM, local_sgd(0.05, 4), 2, participation=0.4, privacy=ClientPrivacy(),
            sampling=sampling,
        ).history[-1]["epsilon"]
        for sampling in (None, PoissonSampling(bound=3), UniformSampling())
    ]  # fmt: skip
    assert costs == sorted(costs)


def test_running_statistics_are_refused_with_the_mend():
    model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
    clients = [(torch.randn(6, 3), torch.randn(6, 1)) for _ in range(3)]
    with pytest.raises(ValueError, match="use GroupNorm in place of BatchNorm"):
        fedlocal.simulate(model, clients, local_sgd(0.1, 2), rounds=1, privacy=ClientPrivacy())
