"""With `batch_order`, each client continues its own sequence of batches in every kind of run."""

import json
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset, WeightedRandomSampler

import fedlocal
import strategies as s
from tests.support.data.batch_order import (
    CLIENTS,
    ORDERS,
    SIZES,
    WIDTH,
    compute_fedavg,
    simulate,
    take_batches,
)
from tests.support.large_cohorts import as_if_large
from tests.support.strategies_in_conf import NAMES, strategy_of

pytestmark = pytest.mark.extended

KINDS = s.fedavg, fedlocal.Method
FEDAVG = s.fedavg(0.05, 3)
CLOCK = fedlocal.Clock(law="exponential", seconds_per_step=1.0)
SETS = [TensorDataset(*pair) for pair in CLIENTS]
PARTIAL = {"participation": 0.6, "faults": fedlocal.DropOut(0.3)}


def assert_is_fedavg(result, order):
    rounds = [zip(one.clients, one.steps, strict=True) for one in result.ledger.records]
    np.testing.assert_allclose(result.params, compute_fedavg(order, rounds), rtol=0, atol=1e-14)


def assert_continues(strategy, order="epoch", extensions=(), **options):
    """Compare the batches that each client has trained on with its sequence; return the result."""
    seen = {}

    @dataclass(frozen=True)
    class Recorder(fedlocal.Extension):
        def examples(self, sim, plan, drawn):
            for client, rows in zip(plan.members.tolist(), drawn, strict=True):
                if rows.ndim == 2:
                    seen.setdefault(client, []).extend(rows - sum(SIZES[:client]))
            return drawn

    result = simulate(strategy, order, extensions=[Recorder(), *extensions], **options)
    trained = {client for one in result.ledger.records for client in one.clients[one.steps > 0]}
    assert len(trained) > 1 and trained <= seen.keys()
    for client, batches in seen.items():
        np.testing.assert_array_equal(batches, take_batches(order, client, len(batches)))
    return result


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("kind", [s.local_sgd, fedlocal.Method])
def test_the_period_does_not_change_the_weights_of_one_client(kind, order):
    expected = compute_fedavg(order, [[(0, 15)]])
    for period in (1, 5):
        result = simulate(kind(lr=0.05, period=period), order, 15 // period, CLIENTS[:1])
        np.testing.assert_allclose(result.params, expected, rtol=0, atol=1e-14)


@pytest.mark.each_value(
    keep=["replacement-length1-options1-Method", "epoch-length3-options3-Method"]
)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("order", "length", "options"),
    [
        ("epoch", {"epochs": 1}, {"rounds": 3}),
        ("replacement", {"period": 3}, {"runtime": "vmapped", "accumulate": 2}),
        ("epoch", {"period": 3}, {"clients": SETS, "stream": True}),
        ("epoch", {"period": 3}, {"clients": [DataLoader(one, WIDTH) for one in SETS]}),
    ],
)
def test_partial_participation_equals_a_plain_loop(kind, order, length, options):
    assert_is_fedavg(simulate(kind(lr=0.05, **length), order, **PARTIAL, **options), order)


def test_a_large_cohort_equals_a_plain_loop():
    with as_if_large():
        assert_is_fedavg(simulate(FEDAVG, "epoch", **PARTIAL), "epoch")


@pytest.mark.parametrize("late", ["partial", "drop", "next_round"])
def test_stragglers_count_their_own_steps(late):
    result = assert_continues(FEDAVG, clock=CLOCK, deadline=fedlocal.Deadline(3.0, late), rounds=9)
    assert sum(one.steps.sum() for one in result.ledger.records) < 9 * 3 * len(SIZES)


def test_a_rejected_update_and_fine_tuning_leave_the_sequence_intact():
    @dataclass(frozen=True)
    class Rejection(fedlocal.Extension):
        def accept(self, sim, now):
            return fedlocal.leave_out(sim, now, [0])

    evaluate = fedlocal.Evaluate(every=3, clients=True, fine_tune_steps=2)
    assert_continues(FEDAVG, extensions=[Rejection()], evaluate=evaluate, client_test=CLIENTS)


FIRST = "adacomm", "async_local_sgd", "fedbuff", "overlap_local_sgd", "squarm_sgd", "mime"


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.slow] * (name not in FIRST)) for name in NAMES]
)
def test_every_method_continues_the_sequences(name):
    strategy = strategy_of(name)
    if strategy.adapters or strategy.draws_pairs or name == "fedproto":
        pytest.skip("it needs another model or other batches")
    clock = fedlocal.Clock(law="exponential")
    assert_continues(strategy, clock=clock, evaluate=fedlocal.Evaluate(clients=False))


def test_two_batches_in_a_step_do_not_depend_on_the_period():
    short, long = (
        simulate(s.per_fedavg(0.05, period), "epoch", 6 // period, CLIENTS[2:3]).params
        for period in (1, 3)
    )
    np.testing.assert_allclose(short, long, rtol=0, atol=1e-14)


def test_a_real_order_counts_only_the_updates_that_arrive(tmp_path):
    events = [("dispatch", 2), ("abandon", 2)]
    arrivals = 0, 0, 2, 1, 0, 3, 4, 2, 0, 4
    for client in arrivals:
        events += [("dispatch", client), ("arrival", client)]
    lines = [f"{time},{kind},{client},3\n" for time, (kind, client) in enumerate(events)]
    (tmp_path / "arrivals.csv").write_text("seconds,event,client,steps\n" + "".join(lines))
    # Each update is fresh, and replaces the server's model.
    strategy = s.fedasync(0.05, 3, alpha=1.0)
    result = simulate(strategy, "epoch", 2, clock=fedlocal.read_arrivals(tmp_path))
    expected = compute_fedavg("epoch", [[(client, 3)] for client in arrivals])
    np.testing.assert_allclose(result.params, expected, rtol=0, atol=1e-14)


@pytest.mark.parametrize("kind", [*KINDS, s.fedasync])
def test_a_resumed_run_has_the_same_bits_and_keeps_its_order(kind, tmp_path):
    strategy = kind(lr=0.05, period=3)
    options = {"clock": CLOCK} if kind is s.fedasync else PARTIAL
    simulate(strategy, "epoch", 2, resume=tmp_path, **options)
    with pytest.raises(ValueError, match=r"batch_order: .?epoch.? -> .?round"):
        simulate(strategy, "round", 4, resume=tmp_path, **options)
    resumed = simulate(strategy, "epoch", 4, resume=tmp_path, **options)
    assert torch.equal(resumed.params, simulate(strategy, "epoch", 4, **options).params)


def test_refusals_name_the_setting():
    with pytest.raises(ValueError, match="must be auto, round, epoch or replacement, got 'epochs'"):
        simulate(FEDAVG, "epochs")
    for order in ORDERS:
        with pytest.raises(ValueError, match=f"batch_order={order} cannot apply with privacy=exa"):
            simulate(FEDAVG, order, privacy=fedlocal.ExamplePrivacy(noise=1.0))
        with pytest.raises(ValueError, match="cannot apply with privacy and participation < 1"):
            simulate(FEDAVG, order, privacy=fedlocal.ClientPrivacy(noise=1.0), participation=0.5)
    sampler = WeightedRandomSampler(range(1, 12), 8, replacement=False)
    with pytest.raises(ValueError, match="replacement cannot follow the sampler of client 0"):
        simulate(FEDAVG, "replacement", clients=[DataLoader(SETS[0], 4, sampler=sampler)])


STACKED = (
    "local_sgd vrl_sgd double_compression slowmo overlap_local_sgd adacomm squarm_sgd choco_sgd"
)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["ri_sgd", *STACKED.split()])
def test_the_jobs_of_a_stack_keep_their_own_orders(cli, here, name):
    sweep = f"-m strategy={name} K=4 H=2 rounds=3 dtype=float64 model=logistic batch_size=4"
    sweep += " dataset.limit=200 batch_order=epoch,replacement"
    losses = []
    for folder, setting in (("alone", "runtime=loop"), ("stack", "hydra/launcher=stacked")):
        outcome = cli(*sweep.split(), f"hydra.sweep.dir={folder}", setting)
        assert outcome.code == 0, outcome.err
        files = sorted((here / folder).glob("*/summary.json"))
        losses.append([json.loads(file.read_text())["train_loss"] for file in files])
    assert len({*losses[0]}) == 2
    np.testing.assert_allclose(*losses, rtol=1e-12)
