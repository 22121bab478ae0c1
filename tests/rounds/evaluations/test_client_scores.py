"""Every client on test examples of its own, against an evaluation by hand."""

import copy

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy

import fedlocal
from fedlocal import Clients, Evaluate, Loop, MacroF1, Vmapped
from fedlocal.api import prepare
from fedlocal.api.definition import Algorithm, Environment, Observation, Problem
from fedlocal.data.held_out import hold_out_client_examples
from fedlocal.objective.objective import ModelOptions
from fedlocal.rounds.evaluations.client_columns import average_extreme_decile
from fedlocal.rounds.progress import initial_progress
from fedlocal.runs.trainers import run_to_completion
from strategies import choco_sgd, fedavg
from tests.support.equal_weights import local_sgd, vrl_sgd
from tests.support.flower.rig import Rig
from tests.support.problems.ragged import SIZES, ragged_clients, small_model

TESTS = [(x + 0.1, y) for x, y in ragged_clients()]


@torch.no_grad()
def by_hand(model, x, y) -> tuple[float, float]:
    output = model(x)
    return float(cross_entropy(output, y)), float((output.argmax(1) == y).double().mean())


@pytest.mark.extended
@pytest.mark.parametrize(
    "strategy, options",
    [
        (vrl_sgd(0.1, 3), {}),
        (choco_sgd(0.1, 3), {}),
        (local_sgd(0.1, 3), {"personal": ["2"]}),
    ],
    ids=["one model", "own models", "personal head"],
)
def test_each_client_has_the_scores_of_its_model(strategy, options):
    result = fedlocal.simulate(
        small_model().double(),
        [(x.double(), y) for x, y in ragged_clients()],
        strategy,
        rounds=3,
        client_test=[None, *((x.double(), y) for x, y in TESTS[1:])],
        **options,
    )
    expected = [
        by_hand(result.client_model(k), x.double(), y) for k, (x, y) in enumerate(TESTS) if k
    ]
    found = [(one["loss"], one["accuracy"]) for one in result.client_scores]
    assert np.allclose(found, expected, atol=1e-12)
    assert [one["client"] for one in result.client_scores] == [1, 2, 3, 4]
    assert [one["test_examples"] for one in result.client_scores] == [*SIZES[1:]]
    losses, rights = zip(*expected, strict=True)
    row = result.history[-1]
    for column, value in {
        "client_loss_n": 4,
        "client_loss_mean": np.mean(losses),
        "client_loss_std": np.std(losses),
        "client_loss_max": max(losses),
        "client_loss_p90": np.percentile(losses, 90),
        "client_accuracy_mean": np.mean(rights),
        "client_accuracy_std": np.std(rights),
        "client_accuracy_min": min(rights),
        "client_accuracy_p10": np.percentile(rights, 10),
        "client_accuracy_worst10": min(rights),
        "client_accuracy_best10": max(rights),
        "client_accuracy_pooled": np.dot(rights, SIZES[1:]) / sum(SIZES[1:]),
    }.items():
        assert row[column] == pytest.approx(value, abs=1e-12), column


def simulation(strategy, runtime=None, options=None, steps: int = 2, **evaluate):
    given = Evaluate(every=2, clients=True, fine_tune_steps=steps, **evaluate)
    return prepare(
        Problem(small_model(), ragged_clients(), options=options or ModelOptions()),
        Algorithm(strategy, 4, 6, 1.0, 3),
        Environment(runtime or Loop(), "cpu", torch.float64),
        Observation(given, metrics={"f1": MacroF1()}),
    )


@pytest.mark.extended
@pytest.mark.parametrize(
    ("strategy", "options"),
    [
        (vrl_sgd(0.1, 3), ModelOptions()),
        (fedavg(0.1, 3, momentum=0.5), ModelOptions(personal=["2"])),
    ],
)
def test_all_runtimes_have_the_same_scores(strategy, options):
    sim = simulation(strategy, options=options)
    *_, here = run_to_completion(sim, initial_progress(sim)).history
    other = simulation(strategy, Vmapped(), options)
    *_, vmapped = run_to_completion(other, initial_progress(other)).history
    rig = Rig(sim, 3)
    with rig.grid.use_run_identity():
        away = rig.over_nodes()
        *_, nodes = run_to_completion(away, initial_progress(away)).history
    columns = [name for name in here if name.startswith("client_")]
    assert len(columns) == 40 and not any(here[name] is None for name in columns)
    for name in columns:
        assert vmapped[name] == pytest.approx(here[name], abs=1e-12)
        assert nodes[name] == pytest.approx(here[name], abs=1e-14)


@pytest.mark.extended
def test_fine_tuning_is_plain_sgd_on_the_clients_own_examples():
    clients = [(x.double(), y) for x, y in ragged_clients()]
    result = fedlocal.simulate(
        small_model().double(),
        clients,
        vrl_sgd(0.1, 3),
        rounds=2,
        batch_size=None,
        client_test=[(x.double(), y) for x, y in TESTS],
        evaluate=Evaluate(fine_tune_steps=4),
    )
    for (x, y), (x_test, y_test), one in zip(
        clients, [(x.double(), y) for x, y in TESTS], result.client_scores, strict=True
    ):
        model = copy.deepcopy(result.model)
        optimiser = torch.optim.SGD(model.parameters(), lr=0.1)
        for _ in range(4):
            optimiser.zero_grad()
            cross_entropy(model(x), y).backward()
            optimiser.step()
        expected = by_hand(model, x_test, y_test)
        assert (one["tuned_loss"], one["tuned_accuracy"]) == pytest.approx(expected, abs=1e-12)


@pytest.mark.extended
def test_an_evaluation_changes_nothing_in_the_training():
    plain, tuned = (
        simulation(vrl_sgd(0.1, 3), steps=steps, client_fraction=0.3) for steps in (0, 3)
    )
    ends = [
        run_to_completion(sim, initial_progress(sim)).state.server.anchor for sim in (plain, tuned)
    ]
    assert torch.equal(*ends)


CHUNKS = {
    "apart": [[[0, 1, 2, 3, 4]], [[5, 6]], [[7]]],
    "shared": [[[0, 1, 2, 3], [4, 5]], [[4, 5, 6, 7], [0]], [[7, 3]], [[1]]],
    "all": [[[*range(8)]]] * 5,
}


@pytest.mark.parametrize("chunks", CHUNKS.values(), ids=[*CHUNKS])
@pytest.mark.parametrize("fraction", [0.1, 0.5, 0.9])
def test_nobody_trains_on_what_anybody_is_tested_on(chunks, fraction):
    holders = np.bincount([i for own in chunks for chunk in own for i in chunk], minlength=8)
    counts = np.array([sum(1 / holders[i] for chunk in own for i in chunk) for own in chunks])
    parts = tuple(tuple(np.array(chunk) for chunk in own) for own in chunks)
    clients = Clients(torch.arange(8.0)[:, None], torch.zeros(8, dtype=int), parts, counts)
    trained, test = hold_out_client_examples(clients, fraction, seed=1)
    out = {int(i) for rows in test.rows for i in rows}
    for k, rows in enumerate(test.rows):
        own, kept = {*clients.examples(k).tolist()}, {*trained.examples(k).tolist()}
        assert kept and kept | {*rows.tolist()} == own and not kept & out
        assert trained.counts[k] == pytest.approx(sum(1 / holders[i] for i in kept))
    if chunks is CHUNKS["all"]:
        assert len(out) == min(np.ceil(fraction * 8), 7)


def test_a_client_with_one_example_is_left_out_and_named(caplog):
    clients = [*ragged_clients(), (torch.zeros(1, 5), torch.tensor([1]))]
    run_ = {"rounds": 1, "evaluate": Evaluate(clients=True)}
    result = fedlocal.simulate(small_model(), clients, local_sgd(0.1, 2), **run_)
    assert [one["client"] for one in result.client_scores] == [0, 1, 2, 3, 4]
    assert "client 5 has no test examples and is left out of the columns client_*" in caplog.text


def test_of_many_clients_a_sample_is_evaluated(caplog):
    given = Evaluate(clients=True, client_limit=3)
    result = fedlocal.simulate(
        small_model(), ragged_clients(), local_sgd(0.1, 2), rounds=2, evaluate=given
    )
    assert len(result.client_scores) == 3
    assert "a fixed random sample of 3 of 5 clients" in caplog.text


@pytest.mark.parametrize(
    "given, reason",
    [
        ({"evaluate": Evaluate(fine_tune_steps=2)}, "is for the evaluation of clients; give eval"),
        ({"metrics": {"f1": MacroF1()}}, "metrics f1 have nothing to measure: there is no test s"),
        ({"validation": [TESTS[0], TESTS[1]]}, r"validation is a list .*: validation=\(x, y\)"),
    ],
)
def test_what_would_measure_nothing_is_refused(given, reason):
    with pytest.raises(ValueError, match=reason):
        fedlocal.simulate(small_model(), ragged_clients(), local_sgd(0.1, 2), **given)


@pytest.mark.parametrize(
    "given, reason",
    [
        ([TESTS[0]], "client_test has 1 entries for 5 clients; give one per client, None for"),
        ([None] * 5, "client_test has no examples of any client; leave it out"),
        ([(torch.zeros(2, 4), torch.zeros(2, dtype=int))] * 5, "client_test has x of .* [4]"),
        ([(torch.zeros(2, 5), torch.tensor([0, 3]))] * 5, "client_test: labels run from 0 to 3"),
    ],
)
def test_test_examples_that_cannot_be_used(given, reason):
    with pytest.raises(ValueError, match=reason.replace("[", r"\[")):
        fedlocal.simulate(small_model(), ragged_clients(), local_sgd(0.1, 2), client_test=given)


def test_tenths_are_means_of_a_tenth_of_the_clients():
    accuracies = np.random.default_rng(0).permutation(25) / 25
    assert average_extreme_decile(accuracies) == pytest.approx((0 + 1) / 50)
    assert average_extreme_decile(accuracies, best=True) == pytest.approx((23 + 24) / 50)
