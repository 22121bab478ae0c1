"""A wrong or failing trace is not used: the run says so once, continues eagerly, and resumes."""

import json
import sys
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import cache
from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from fedlocal import Distributed, Vmapped, simulate
from fedlocal.flower import run_in_process
from fedlocal.flower.client_app import app as client_app
from fedlocal.flower.node.build import clear_node_caches
from fedlocal.flower.server_app import app as server_app
from fedlocal.rounds.client.monitors import get_eager_fallback_reason
from fedlocal.runtime import execution_plan, groups, round_parts
from fedlocal.runtime.tracing import backends, large_updates
from fedlocal.runtime.tracing.trace import InPlaceCpuStep
from fedlocal.slots import Correction
from fedlocal.utils import torch_private
from strategies import fedavg
from tests.support.large_cohorts import as_if_large
from tests.support.problems import ragged
from tests.support.ranks import on_ranks
from tests.support.runs import final, largest_difference
from tests.support.runtime.stacked import batched, stack
from tests.support.usercode import plain

pytestmark = pytest.mark.extended

RECORDED, DIRECT = Vmapped(program="recorded"), Vmapped(program="direct")
ROWS = torch.randn(3, 6, 4, generator=torch.Generator().manual_seed(0)).double()
CLIENTS = [(x, torch.arange(6) % 3) for x in ROWS]
MOMENTUM = fedavg(0.1, 2, momentum=0.5)


def build_model():
    return nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.BatchNorm1d(5), nn.Linear(5, 3))


def train(runtime, rounds=2, clients=CLIENTS, strategy=MOMENTUM, build=build_model, **options):
    options |= {"runtime": runtime, "device": "cpu", "batch_size": None}
    return simulate(plain.seeded(build), clients, strategy, rounds, **options)


def assert_equal(result, expected, atol=0.0):
    states = result.model.state_dict(), expected.model.state_dict()
    torch.testing.assert_close(*states, rtol=0, atol=atol)


def list_warnings(caplog):
    return [line for line in caplog.messages if "without tracing" in line]


@contextmanager
def spoil_steps(place=0, applies=lambda tensors: True):
    """Let traced steps add an error to the last entry of the result at this place."""
    optimize = backends._optimize_for_cpu

    def spoil(graph):
        step = optimize(graph)

        def run(*tensors):
            results = [result.clone() for result in step(*tensors)]
            if applies(tensors):
                results[place][..., -1] += 1e-4
            return results

        return run

    with patch.object(backends, "_optimize_for_cpu", spoil):
        yield


def is_after_round_5(tensors):
    (buffers,) = (tensor for tensor in tensors if tensor.shape[1:] == (11,))
    return buffers[0, -1] > 9.5


@pytest.mark.parametrize(
    ("place", "name"), [(0, "3.bias"), (1, "3.bias"), (-3, "loss_sum"), (-1, "2.num_batches")]
)
def test_a_wrong_tensor_is_named_and_never_used(caplog, place, name):
    with spoil_steps(place):
        result = train(RECORDED)
    (warning,) = list_warnings(caplog)
    assert name in warning and name in result.summary()["executor"] and "affected" not in warning
    assert_equal(result, train(DIRECT))


def test_a_small_tensor_does_not_hide_behind_a_large_change():
    # The variance changes by about 1e5, next to which the error of the counter is rounding.
    def build():
        return nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 3))

    with spoil_steps(-1):
        result = train(RECORDED, 1, [(1e3 * x, y) for x, y in CLIENTS], build=build)
    assert "0.num_batches_tracked" in result.executor


@pytest.mark.each_value
@pytest.mark.parametrize("cohort", [nullcontext, as_if_large])
@pytest.mark.parametrize("threads", [1, 2])
def test_the_graph_of_a_later_group_is_checked(monkeypatch, request, cohort, threads):
    monkeypatch.setattr(execution_plan, "MIN_THREADED_FLOPS", 0)
    monkeypatch.setattr(groups, "MIN_FLOPS_PER_OP", 0)
    request.addfinalizer(lambda before=torch.get_num_threads(): torch.set_num_threads(before))  # noqa: B008
    torch.set_num_threads(threads)
    clients = [(x[:n], y[:n]) for (x, y), n in zip(CLIENTS, (6, 4, 6), strict=True)]
    with cohort(), spoil_steps(applies=lambda tensors: any(t.shape == (1, 4) for t in tensors)):
        result, eager = train(RECORDED, 2, clients), train(Vmapped(1, program="direct"), 2, clients)
    assert "differ in round 1" in result.executor
    # A group in a thread of its own computes on one core, which rounds differently.
    assert_equal(result, eager, 1e-15 * (threads > 1))


def test_the_form_in_place_is_checked(monkeypatch):
    monkeypatch.setattr(large_updates, "LARGE_MODEL_SIZE", 1)
    monkeypatch.setattr(InPlaceCpuStep, "in_place", lambda self, x, *rest: self(2 * x, *rest))
    assert_equal(train(Vmapped(1, program="recorded")), train(Vmapped(1, program="direct")))


@pytest.mark.parametrize("huge_from", [1, 1 << 24])
def test_a_wrong_begin_or_end_of_a_round_is_never_used(monkeypatch, huge_from):
    def double(graph, inputs):
        return lambda *tensors: [2 * result for result in graph(*tensors)]

    monkeypatch.setattr("fedlocal.rounds.client.monitors._HUGE_MODEL_SIZE", huge_from)
    expected = train(RECORDED if huge_from == 1 else DIRECT)
    monkeypatch.setattr(round_parts, "eager_backend", double)
    assert_equal(train(RECORDED), expected)


@pytest.mark.parametrize("interrupted", [3, 9])
def test_a_late_difference_names_its_rounds_and_resumes_exactly(tmp_path, caplog, interrupted):
    with spoil_steps(applies=is_after_round_5):
        whole = train(RECORDED, 11)
        (warning,) = list_warnings(caplog)
        train(RECORDED, interrupted, resume=tmp_path)
        resumed = train(RECORDED, 11, resume=tmp_path)
    assert "differ in round 8; rounds 4 to 7 may be affected" in warning
    assert "rounds 4 to 7" in whole.executor and resumed.executor == whole.executor
    assert_equal(resumed, whole)


@pytest.mark.parametrize(("rounds", "end"), [(1, "in round 1"), (3, "round 1 may be affected")])
def test_a_step_that_ignores_its_momentum_is_found(monkeypatch, rounds, end):
    def forget(graph):
        return lambda x, momentum, *rest: graph(x, 0 * momentum, *rest)

    monkeypatch.setattr(backends, "_optimize_for_cpu", forget)
    assert end in train(RECORDED, rounds).executor


def test_later_checks_cover_the_graphs_of_all_groups():
    def applies(tensors):
        return is_after_round_5(tensors) and len(tensors[0]) == 1

    with spoil_steps(applies=applies):
        result = train(Vmapped(2, program="recorded"), 9)
    assert "differ in round 8; rounds 4 to 8 may be affected" in result.executor


def test_a_late_error_in_generated_code_affects_no_round(caplog):
    with spoil_steps(99, is_after_round_5):
        result = train(RECORDED, 7)
    (warning,) = list_warnings(caplog)
    assert warning.endswith("a trace failed in round 6: list index out of range")
    assert_equal(result, train(DIRECT, 7))


@pytest.mark.parametrize(
    ("owner", "name", "value"),
    [
        (torch_private, "UNSAFE_VIEW", torch_private._find_aten_operation("_renamed")),
        (torch_private, "_get_schema", lambda operation: None),
        (torch._subclasses, "FakeTensorMode", lambda: torch.Renamed),
        (backends, "optimize_cpu_layouts", None),
        (execution_plan, "estimate_peak_bytes", None),
    ],
    ids=["operation", "schema", "mode", "pass", "planning"],
)
def test_an_error_in_tracing_means_eager_steps(monkeypatch, caplog, owner, name, value):
    monkeypatch.setattr(owner, name, value)
    result = train(replace(RECORDED, executor="chunked"))
    assert len(list_warnings(caplog)) == 1 and "run eagerly, as " in result.executor
    size = 1 if owner is execution_plan else None
    assert_equal(result, train(Vmapped(size, program="direct")))


def test_without_the_compiler_steps_are_still_traced(monkeypatch):
    monkeypatch.setitem(sys.modules, "torch._inductor", type(sys)("torch._inductor"))
    monkeypatch.delitem(sys.modules, "torch._inductor.standalone_compile", raising=False)
    assert "steps recorded" in train(Vmapped(program="compiled")).executor


def test_an_error_of_the_user_is_not_blamed_on_tracing(caplog):
    rounds = []

    def compute_loss(output, target):
        if len(rounds) > 2 and output.requires_grad:
            raise KeyError("a bug")
        return F.cross_entropy(output, target)

    metrics = {"count": lambda *_: rounds.append(1) or 0.0}
    with pytest.raises(KeyError, match="a bug") as raised:
        train(RECORDED, 8, loss=compute_loss, test=CLIENTS[0], metrics=metrics)
    assert raised.value.__context__ is None and not list_warnings(caplog)


CALLS = 0


def warm_up_globally(output, target):
    global CALLS
    CALLS += 1
    return F.cross_entropy(output, target, label_smoothing=0.3 * (CALLS > 10**6))


@pytest.mark.parametrize("runtime", [RECORDED, Vmapped()], ids=["long", "short"])
@pytest.mark.parametrize("name", ["CALLS", "counts['calls']"])
def test_a_counter_outside_the_model_is_named_and_advances(caplog, runtime, name):
    counts, before = {"calls": 0}, CALLS

    def warm_up(output, target):
        counts["calls"] += 1
        return F.cross_entropy(output, target)

    train(
        runtime, 1, strategy=fedavg(0.1, 20), loss=warm_up_globally if name == "CALLS" else warm_up
    )
    (warning,) = list_warnings(caplog)
    assert f"changes the variable {name}." in warning
    assert CALLS - before + counts["calls"] >= 3 * 20


def test_rounding_at_a_minimum_is_no_difference():
    torch.manual_seed(1)
    teacher = nn.Conv2d(3, 2, 3).requires_grad_(False)
    clients = [(x, teacher(x)) for x in torch.randn(2, 8, 3, 7, 7)]
    options = {"build": lambda: nn.Conv2d(3, 2, 3), "loss": F.mse_loss, "dtype": torch.float32}
    result = train(RECORDED, 34, clients, fedavg(0.1, 10, momentum=0.5), **options)
    assert result.history[-1]["train_loss"] < 1e-12 and "steps recorded" in result.executor


def test_a_diverging_run_is_no_difference(caplog):
    clients = [(x, x[:, :3]) for x, _ in CLIENTS]
    result = train(RECORDED, 8, clients, fedavg(1e30, 2), loss=F.mse_loss)
    assert result.divergence and not list_warnings(caplog)


@dataclass(frozen=True)
class Langevin(Correction):
    def correct(self, grad, x, state, view):
        return grad + torch.randn_like(grad)


def test_a_component_may_draw_random_numbers():
    strategy = replace(MOMENTUM, correction=Langevin())
    assert "steps recorded" in train(RECORDED, strategy=strategy).executor


@pytest.mark.parametrize("width", [3, 1 << 18])
def test_tracing_leaves_no_empty_tensor_in_a_cache(width):
    @cache
    def build_ramp(size):
        return torch.linspace(1, 2, size).double()[:, None]

    class Ramped(nn.Linear):
        def forward(self, x):
            return F.linear(x * build_ramp(len(x)), self.weight[:3], self.bias[:3])

    clients = [(x.repeat(n, 1), y.repeat(n)) for n, (x, y) in enumerate(CLIENTS, 2)]
    traced, eager = (
        train(runtime, 1, clients, build=lambda: Ramped(4, width))
        for runtime in (replace(RECORDED, executor="chunked"), DIRECT)
    )
    assert "steps recorded" in traced.executor
    assert_equal(traced, eager, 1e-14)


def test_all_runs_of_a_stack_store_the_fallback(caplog):
    strategies = fedavg(0.1, 2), fedavg(0.2, 2)
    with spoil_steps():
        states, _ = stack([batched(ragged.simulation(one, RECORDED)) for one in strategies])
    assert len(list_warnings(caplog)) == 1
    for state, strategy in zip(states, strategies, strict=True):
        assert "differ in round 1" in get_eager_fallback_reason(state)
        assert largest_difference(state, final(ragged.simulation(strategy, DIRECT))) < 1e-14


@pytest.mark.parametrize("privacy", ["", "privacy=example privacy.noise=1 privacy.seed=0"])
def test_a_node_tells_the_server_unless_the_run_is_private(tmp_path, request, privacy):
    def serve(program):
        overrides = f"K=4 H=2 rounds=2 partition=iid dtype=float64 runtime.program={program}"
        overrides += " dataset=synthetic model=logistic"
        config = {"overrides": f"{overrides} {privacy}", "folder": str(tmp_path / program)}
        run_in_process(server_app, client_app, 2, config)
        return json.loads((tmp_path / program / "summary.json").read_text())

    request.addfinalizer(clear_node_caches)
    with spoil_steps():
        summary = serve("recorded")
    assert ("tracing failed in round 1 at site" in summary["executor"]) == (not privacy)
    assert summary["params_sha256"] == serve("direct")["params_sha256"]


def train_with_a_wrong_rank():
    with spoil_steps(applies=lambda _: torch.distributed.get_rank() == 1):
        result = train(Distributed(RECORDED))
    return result.executor, result.params


@pytest.mark.integration
def test_all_ranks_stop_tracing_together(tmp_path):
    for executor, params in on_ranks(2, tmp_path, train_with_a_wrong_rank):
        assert "run eagerly, as the traced and the eager result for 3.bias" in executor
        torch.testing.assert_close(params, train(DIRECT).params, rtol=0, atol=1e-14)
