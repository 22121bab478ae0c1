"""The cases of `fedlocal-check` pass on torch's CUDA backend."""

from functools import cache
from pathlib import Path

import pytest
import torch

from fedlocal.cli.check.cases import (
    AUTOCAST,
    UNCAPTURABLE,
    list_all_cases,
    list_lane_cases,
    write_language_model,
    write_synthetic_data_files,
)
from fedlocal.cli.check.report import compare_lanes, compare_with_cpu

pytestmark = pytest.mark.extended

CASES = {case.name: case for case in list_all_cases()}
# CI runs these cases, most of which need a part of CUDA that `fake_cuda/` lacks.
SAMPLE_WITH_GRAPHS = (
    "strategy=vrl_sgd",
    "strategy=qsparse_local_sgd",
    "model=lenet5",
    "model.batch_norm=true",
    "precision=bf16",
)
SAMPLE = (*SAMPLE_WITH_GRAPHS, AUTOCAST, "model._target_=fedlocal.cli.check.cases.WithLSTM")
LANE_SAMPLE = ("strategy=vrl_sgd", UNCAPTURABLE)
OTHERS = [pytest.param(name, marks=pytest.mark.slow) for name in CASES if name not in SAMPLE]

write_inputs_once = cache(write_synthetic_data_files)


def run_case(case):
    write_inputs_once(Path())
    if case.name == "model=causal_lm":
        write_language_model(Path())
    return compare_with_cpu(case, torch.device("cuda"))


@pytest.mark.parametrize("name", [*SAMPLE, *OTHERS])
def test_a_case_has_the_result_of_the_cpu(on_driver, name):
    case = CASES[name]
    if case.skip_reason:
        pytest.skip(f"{name} {case.skip_reason}")
    outcome = on_driver(run_case, case)
    # The driver cannot run Triton's kernels. The uncompiled step must still equal the CPU's.
    expected = "skipped" if name == "runtime.program=compiled" else "passed"
    assert outcome.status == expected, outcome.detail
    if name in SAMPLE_WITH_GRAPHS:
        assert "captured as a CUDA graph" in outcome.detail


def run_lane_case(case):
    write_inputs_once(Path())
    return compare_lanes(case, torch.device("cuda"))


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(case, id=case.name, marks=() if case.name in LANE_SAMPLE else pytest.mark.slow)
        for case in list_lane_cases()
    ],
)
def test_many_lanes_have_the_bits_of_one(on_driver, case):
    # The driver computes slowly, and these rounds have three checks.
    outcome = on_driver(run_lane_case, case._replace(needs=f"{case.needs} rounds=5"))
    assert outcome.status == "passed" and outcome.detail.startswith("equal bits"), outcome.detail
