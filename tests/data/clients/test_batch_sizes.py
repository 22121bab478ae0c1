"""A batch size for each client: the numbers of a plain loop, the costs and the refusals."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import fedlocal
import partitions
import strategies as s
from fedlocal import Vmapped, replay
from fedlocal.builders.run import build
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError
from fedlocal.slots.inner import SGD
from fedlocal.slots.mixing import TrimmedMean
from fedlocal.slots.mixing.server_steps import GradientStep, PooledGradientStep
from tests.support.large_cohorts import as_if_large
from tests.support.problems.batch_sizes import (
    BY_BATCH,
    CLIENTS,
    FEDAVG,
    LR,
    PAIRS,
    ROUNDS,
    SETS,
    SIZES,
    STEPS,
    WIDTHS,
    assert_close,
    create_model,
    flatten,
    train_plainly,
)
from tests.support.ranks import on_ranks

both_kinds = pytest.mark.parametrize("method", [FEDAVG, fedlocal.Method(lr=LR, period=STEPS)])


def run(method, batch_size=SIZES, clients=PAIRS, rounds=ROUNDS, layer=nn.Identity, **options):
    model = create_model(layer)
    model.tried_once = layer is nn.Identity
    given = model, clients, method, rounds, batch_size
    return fedlocal.simulate(
        *given, device="cpu", progress=False, **{"batch_order": "round"} | options
    )


CASES = {
    "fedavg": (FEDAVG, {}),
    "method": (fedlocal.Method(lr=LR, period=STEPS), {}),
    "uniform": (s.local_sgd(LR, STEPS, weights="uniform"), {"weights": [1] * 4}),
    "by batch": (BY_BATCH, {"weights": WIDTHS}),
    "epochs": (s.fedavg(LR, epochs=1), {"steps": [12, 3, 4, 1]}),
    "method epochs": (fedlocal.Method(lr=LR, epochs=1), {"steps": [12, 3, 4, 1]}),
    "vrl_sgd": (s.vrl_sgd(LR, STEPS, weights="batch_size"), {"weights": WIDTHS, "corrects": True}),
    "wrapped mean": (
        s.hierarchical_fedavg(LR, STEPS, global_every=1, weights="batch_size"),
        {"weights": WIDTHS},
    ),
    "combined batch": (
        replace(s.minibatch_sgd(LR), mixing=GradientStep(SGD(1.0), weights="uniform")),
        {"weights": WIDTHS, "steps": 1},
    ),
    "pooled": (replace(s.minibatch_sgd(LR), mixing=PooledGradientStep(SGD(1.0))), {"steps": 1}),
    "robust": (replace(FEDAVG, mixing=TrimmedMean(f=0, weights="batch_size")), {"weights": WIDTHS}),
}


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("runtime", ["loop", "vmapped"])
@pytest.mark.parametrize("case", CASES)
def test_unequal_batches_equal_a_plain_loop(case, runtime):
    method, plain = CASES[case]
    assert_close(run(method, runtime=runtime), train_plainly(**plain))


@pytest.mark.extended
def test_traced_steps_and_running_sums():
    expected = train_plainly(WIDTHS)
    assert_close(run(BY_BATCH, runtime=Vmapped(program="recorded")), expected)
    with as_if_large():
        assert_close(run(BY_BATCH, runtime=Vmapped(clients_per_batch=2)), expected)


def train_on_rank():
    return flatten(run(BY_BATCH, runtime="distributed").model)


@pytest.mark.integration
def test_ranks_equal_a_plain_loop(tmp_path):
    for found in on_ranks(2, tmp_path, train_on_rank):
        assert_close(found, train_plainly(WIDTHS))


def test_scaffold_keeps_its_weighted_mean_under_partial_participation():
    result = run(s.scaffold(LR, STEPS, weights="batch_size"), participation=0.5)
    cohorts = [record.clients.tolist() for record in result.ledger.records]
    assert_close(result, train_plainly(WIDTHS, corrects=True, cohorts=cohorts))


@pytest.mark.extended
@both_kinds
def test_batch_norm_sees_no_padding(method):
    expected = train_plainly(model=create_model(nn.BatchNorm1d))
    assert_close(run(method, layer=nn.BatchNorm1d), expected)


@pytest.mark.extended
@both_kinds
def test_streams_and_loaders_follow_the_list(method, caplog):
    assert_close(run(method, np.array(SIZES), SETS, stream=True), train_plainly())
    assert_close(run(method, clients=[*map(DataLoader, SETS, SIZES, strict=True)]), train_plainly())
    assert "DataLoader" not in caplog.text
    assert_close(run(method, clients=[DataLoader(one, 4) for one in SETS]), train_plainly())
    assert "batch_size=(2, 6, 8, 64), and not the DataLoader's" in caplog.text


def test_both_batches_of_a_step_have_the_size_of_their_client():
    cohort = np.arange(4), np.full(4, STEPS)
    for k, rows in enumerate(CLIENTS.cohort_pairs(*cohort, tuple(SIZES), 0, 0)):
        assert np.array_equal(rows, CLIENTS.cohort_pairs(*cohort, SIZES[k], 0, 0)[k])


@pytest.mark.extended
@both_kinds
def test_a_resume_needs_the_same_sizes(method, tmp_path):
    run(method, rounds=1, resume=tmp_path)
    for other in (2, 64, [2, 8, 6, 64]):
        with pytest.raises(ValueError, match="the checkpoint of another run"):
            run(method, other, resume=tmp_path)
    assert_close(run(method, resume=tmp_path), train_plainly())


@pytest.mark.extended
@both_kinds
def test_equal_sizes_are_the_run_of_one_number(method, tmp_path):
    run(method, 6, rounds=1, resume=tmp_path)
    listed, plain = run(method, [6] * 4, resume=tmp_path), run(method, 6)
    assert torch.equal(flatten(listed.model), flatten(plain.model))
    assert listed.history[-1]["sim_seconds"] == plain.history[-1]["sim_seconds"]


@pytest.mark.extended
@both_kinds
@pytest.mark.parametrize(("per_example", "slowest"), [(None, 3 * 8 / 2), (0.25, 3 + 8 * 0.25)])
def test_the_clock_and_the_ledger_follow_the_sizes(method, per_example, slowest):
    clock = fedlocal.Clock("constant", [1, 1, 3, 1], 0, np.inf, seconds_per_example=per_example)
    result = run(method, clock=clock)
    assert result.ledger.examples.tolist() == WIDTHS
    assert result.history[-1]["sim_seconds"] == ROUNDS * STEPS * slowest
    assert replay(result.ledger, clock, 0)[-1] == ROUNDS * STEPS * slowest


@both_kinds
def test_the_count_of_tokens_follows_a_repeated_list(method):
    windows = torch.arange(50).view(10, 5) % 7
    given = nn.Embedding(7, 7), [(windows[:, :-1], windows[:, 1:])] * 3, method, 1, [2, 5]
    assert fedlocal.simulate(*given).history[-1]["tokens"] == STEPS * (2 + 5 + 2) * 4


def test_a_new_client_adapts_with_the_smallest_size():
    models = (run(s.fedavg(1e-300, 1), size, rounds=1) for size in ([8, 2], 2))
    assert_close(*(flatten(one.adapted_model(*PAIRS[0], lr=LR)) for one in models))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ("batch_size=[]", r"batch_size must be a whole number >= 0, got \[\]"),
        ("batch_size=[8,0]", r"batch_size\[1\] must be a whole number >= 1, got 0"),
        ("batch_size=[8,1.5]", r"batch_size\[1\] must be a whole number >= 1, got 1.5"),
        ("K=2 batch_size=[8,8,16]", "batch_size has 3 entries, and the run has K=2"),
        ("privacy=example", r"privacy needs one batch size, got batch_size=\[8, 16\]"),
        ("privacy=client", "privacy needs one batch size"),
        ("strategy=fedbuff", "an asynchronous method needs one batch size"),
        ("mixing=fltrust", r"training on the server \(FLTrust\) needs one batch size"),
        ("strategy=fedproto strategy.weights=batch_size", "FedProto's weights must be uniform or"),
    ],
)
def test_refusals_name_their_setting(settings, message):
    with pytest.raises(ConfigError, match=message):
        build(compose(f"batch_size=[8,16] {settings}").cfg)


def test_redundant_copies_enlarge_the_batches_in_python():
    x, y = torch.zeros(800, 3), torch.arange(800) % 3
    split = partitions.redundant(y, 4, 0)
    clients = fedlocal.Clients(x, y, split.chunks, np.ones(4))
    assert clients.widths((8, 8, 32, 64)).tolist() == [16, 16, 64, 128]
