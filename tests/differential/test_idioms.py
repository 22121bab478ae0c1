"""An ordinary PyTorch idiom gives the result of a plain loop, or the run says what differs."""

import re
from zlib import crc32

import pytest
import torch

from tests.differential.comparison import find_differences, run_fedlocal
from tests.differential.plain_loop import run_plain_loop
from tests.differential.table import FALLBACKS, IDIOMS, find_report, list_modes


def list_runs():
    """Yield each idiom in each mode. CI runs one mode of each idiom."""
    for name, case in IDIOMS.items():
        modes = list_modes(name)
        sampled = "method" if case.hooks else ("traced", "traced_alone")[crc32(name.encode()) % 2]
        for mode in modes:
            yield pytest.param(name, mode, marks=() if mode == sampled else pytest.mark.slow)


def check_run(name, mode, resumes):
    """Return the run's tensors if they equal the plain loop's, and None if it says what differs."""
    case, report = IDIOMS[name], find_report(name, mode)
    expected = run_plain_loop(case, mode == "kept")
    outcome = run_fedlocal(case, mode, resumes)
    if report and any(re.search(report, text) for text in [outcome.refusal, *outcome.warnings]):
        return None
    assert not outcome.refusal
    assert not find_differences(case, outcome.tensors, expected), outcome.warnings
    assert not outcome.warnings
    assert name in FALLBACKS or not outcome.fallbacks
    return outcome.tensors


@pytest.mark.parametrize(("name", "mode"), [*list_runs()])
def test_idiom_equals_the_plain_loop_or_is_reported(name, mode):
    whole, resumed = check_run(name, mode, resumes=False), check_run(name, mode, resumes=True)
    if whole and resumed:
        torch.testing.assert_close(resumed, whole, rtol=0, atol=0)
