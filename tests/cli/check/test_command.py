"""`fedlocal-check`, and with it every method and option on the stand-in for a GPU."""

# ruff: noqa: F811 - imported fixtures

import re
import socket
from functools import partial
from pathlib import Path

import pytest
import torch

from fedlocal.cli.check import cases, report, speed
from fedlocal.cli.check.cases import (
    DeviceTestCase,
    list_all_cases,
    list_quick_cases,
    write_language_model,
    write_synthetic_data_files,
)
from fedlocal.cli.check.command import main
from fedlocal.cli.check.report import compare_with_cpu
from fedlocal.cli.check.speed import track_peak_memory
from fedlocal.runtime.tracing import backends
from tests.support import fake_cuda
from tests.support.gpu_fixtures import engine_in_process, gpu  # noqa: F401 - fixtures
from tests.support.strategies_in_conf import CONF, NAMES

# The command shows no warnings either: its runs are too small for most advice.
pytestmark = pytest.mark.filterwarnings("ignore")

CASES = {case.name: case for case in list_all_cases()}
# Besides the idioms: what has failed on a device, or takes a way of its own there.
SAMPLE = ("strategy=flora", "uplink=chunk_topk", "metrics=auroc", "model=gpt", "period=epochs")


COMPILED, FLOWER = CASES["runtime.program=compiled"], CASES["runtime=flower"]
# The compiler cannot write kernels for the stand-in, and Ray's processes do not have it.
IN_PROCESS = [name for name, case in CASES.items() if case not in (COMPILED, FLOWER)]


def marked(name, float64):
    is_quick = float64 and (
        name in SAMPLE or re.search("idiom|bf16|loss._target_|Auto|frozen_|stream=", name)
    )
    return pytest.param(name, float64, marks=() if is_quick else pytest.mark.slow)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "float64"), [marked(n, f) for n in IN_PROCESS for f in (True, False)]
)
def test_a_case_has_the_numbers_of_the_cpu(here, name, float64):
    write_synthetic_data_files(here)
    if "causal_lm" in name:
        write_language_model(here)
    with fake_cuda.present(float64=float64, reordered=True, atomic=True):
        outcome = compare_with_cpu(CASES[name], torch.device("gpu:0"))
    assert outcome.status == "passed", outcome.detail
    assert "capturing" not in outcome.detail and "graph capture" not in outcome.detail
    assert name not in SAMPLE or "captured as a CUDA graph" in outcome.detail


@pytest.mark.extended
@pytest.mark.parametrize("name", ["precision=bf16", "precision=tf32"])
def test_mixed_precision_is_compared_with_float32(here, monkeypatch, name):
    write_synthetic_data_files(here)
    cpu, run = torch.device("cpu"), report._run_in_process
    outcome = compare_with_cpu(CASES[name], cpu)
    assert outcome.status == "passed" and (outcome.difference > 0.001 or "tf32" in name)
    # The tolerance still shows steps that are a tenth too short.
    monkeypatch.setattr(
        report, "_run_in_process", lambda line: run(line + " lr=0.45" * (name in line))
    )
    assert compare_with_cpu(CASES[name], cpu).status == "failed"


def refuse_to_compile(graph, inputs):
    raise RuntimeError("Cannot find a working triton installation")


def compile_wrongly(graph, inputs):
    return lambda *tensors: [one + 1 for one in graph(*tensors)]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("compiler", "code", "line"),
    [
        (lambda graph, inputs: graph, 0, "1 passed, 0 failed, 0 skipped"),
        (refuse_to_compile, 0, "skipped | the local step could not be compiled, and runs"),
        (compile_wrongly, 1, "failed | the traced and the eager result for "),
    ],
)
def test_a_step_that_runs_uncompiled_does_not_pass(check, gpu, monkeypatch, compiler, code, line):
    monkeypatch.setattr(
        backends, "compile_graph", partial(backends.compile_graph, compiler=compiler)
    )
    monkeypatch.setattr(report, "WORKLOADS", ())
    found, text = check("gpu", COMPILED)
    assert found == code and line in text
    assert ("with skipped cases" in text) == (compiler is refuse_to_compile)


@pytest.mark.extended
def test_flowers_nodes_must_train_on_the_device(here, gpu, engine_in_process, monkeypatch):
    write_synthetic_data_files(here)
    outcome = compare_with_cpu(FLOWER, torch.device("gpu:0"))
    assert outcome.status == "passed" and engine_in_process[0].gpus == 1, outcome.detail
    monkeypatch.setattr("fedlocal.flower.node.handlers.describe_device", lambda device: "cpu")
    assert compare_with_cpu(FLOWER, torch.device("gpu:0")).detail.endswith(
        "the nodes trained on cpu"
    )


@pytest.mark.slow
@pytest.mark.parametrize("case", [COMPILED, FLOWER], ids=["compiled", "flower"])
def test_the_real_compiler_and_engine_on_the_cpu(here, case):
    write_synthetic_data_files(here)
    outcome = compare_with_cpu(case, torch.device("cpu"))
    assert outcome.status == "passed", outcome.detail


@pytest.mark.extended
def test_windows_skips_what_it_lacks(monkeypatch):
    monkeypatch.setattr(cases, "is_windows", lambda: True)
    skipped = [name for name, case in CASES.items() if "Windows" in case.skip_reason]
    assert skipped == ["spill=. strategy=scaffold", "runtime=flower"]


def test_every_method_and_group_is_among_the_cases():
    assert {f"strategy={name}" for name in NAMES} <= CASES.keys()
    on_host = {"dataset", "partition", "tracking", "experiment", "runtime", "hydra", "__pycache__"}
    assert {path.name for path in CONF.iterdir() if path.is_dir()} - on_host == {*cases.GROUPS}
    assert {*cases._REQUIRED_OVERRIDES, *report.REPRODUCIBILITY_CASES} <= CASES.keys()
    assert {*list_quick_cases()} <= {*CASES.values()} and len(list_quick_cases()) == 10


@pytest.fixture
def check(monkeypatch, capsys, here):
    """Run the command with a few cases and a tiny workload; return its exit code and its report."""

    def refuse(*_):
        raise AssertionError("the check has opened a connection")

    monkeypatch.setattr(socket.socket, "connect", refuse)
    monkeypatch.setattr(backends, "can_compile", lambda: False)
    for name in ("ON_GPU", "ON_CPU"):
        monkeypatch.setattr(report, name, speed.BenchmarkSize(2, 1, 3))

    def run(device, *chosen):
        monkeypatch.setattr(report, "list_quick_cases", lambda: chosen)
        with pytest.raises(SystemExit) as stop:
            main(["--device", device, "--quick"])
        assert Path.cwd() == here and not [*here.iterdir()]
        return stop.value.code, "".join(capsys.readouterr())

    return run


@pytest.mark.smoke
@pytest.mark.parametrize("device", ["cpu", "gpu"])
def test_the_report_of_a_working_device(check, gpu, device):
    code, text = check(device, CASES["strategy=scaffold"])
    assert code == 0 and "**Passed.**" in text
    assert "float64 without TF32: 1 passed, 0 failed, 0 skipped" in text
    assert "| strategy=scaffold | yes |" in text and "| LeNet-5, batch 32 |" in text
    assert ("CUDA graphs were used in 1 case." in text) == (device == "gpu")
    assert ("Fake GPU" in text) == (device == "gpu")


@pytest.mark.extended
def test_a_device_with_wrong_convolutions_fails(check, gpu, monkeypatch):
    monkeypatch.setattr(report, "WORKLOADS", ())
    monkeypatch.setattr(report, "REPRODUCIBILITY_CASES", ())
    gpu.jitter = True
    monkeypatch.setattr(fake_cuda.numerics, "_jittered", lambda t: t * 1.0001)
    code, text = check("gpu", CASES["model=lenet5"], CASES["strategy=fedavg"])
    assert code == 1 and "1 passed, 1 failed" in text and "**Failed.**" in text
    assert "| model=lenet5 | failed | differs by " in text


@pytest.mark.extended
def test_runs_with_other_bits_are_reported(check, gpu, monkeypatch):
    monkeypatch.setattr(report, "WORKLOADS", ())
    gpu.jitter, jittered = 1e-6, fake_cuda.numerics._jittered
    # Only the gradients of the first layer's weights, as with atomic additions.
    monkeypatch.setattr(
        fake_cuda.numerics, "_jittered", lambda t: jittered(t) if t.shape[1:] == (1, 5, 5) else t
    )
    assert "| model=lenet5 | no |" in check("gpu", CASES["model=lenet5"])[1]


@pytest.mark.extended
def test_tf32_is_off_in_comparisons(here):
    write_synthetic_data_files(here)
    with fake_cuda.present(float64=False, tf32=True):
        assert compare_with_cpu(CASES["model=lenet5"], torch.device("gpu:0")).difference < 0.003


def test_a_refusal_is_a_failure_and_a_missing_extra_a_skip(check, monkeypatch):
    monkeypatch.setattr(report, "WORKLOADS", ())
    monkeypatch.setattr(cases, "find_spec", lambda name: None)
    code, text = check("cpu", DeviceTestCase("lr=-1"), CASES["privacy=client"])
    assert code == 1 and "0 passed, 1 failed, 1 skipped" in text
    assert "| lr=-1 | failed | ConfigError at builders/run.py:" in text
    assert "| privacy=client | skipped | needs the extra fedlocal[privacy] |" in text


@pytest.mark.parametrize("found", [float("nan"), float("inf")])
def test_numbers_that_are_not_finite_differ(found):
    assert report._compute_relative_error(torch.tensor([1.0, found]), torch.ones(2)) == float("inf")


def test_an_unknown_device_is_refused(check):
    code, text = check("cuda:99")
    assert code == 2 and text.startswith("fedlocal-check: torch finds ")
    assert text.count("\n") == 1 and "use --device cpu" in text


def test_the_peak_is_that_of_the_work(gpu):
    kept = torch.ones(1000, device="gpu")
    with track_peak_memory(kept.device) as peak:
        kept.repeat(3).sum()
        assert peak() == pytest.approx(3 * kept.nbytes, abs=8)
