"""An ordinary PyTorch idiom gives the result of a plain loop, or the run says what differs."""

import re
from zlib import crc32

import pytest
import torch

from tests.differential.comparison import find_differences, run_fedlocal
from tests.differential.plain_loop import run_plain_loop
from tests.differential.table import (
    DIFFERENCES,
    FALLBACKS,
    IDIOMS,
    NOTICES,
    REFUSALS,
    find_pattern,
    list_modes,
)

pytestmark = pytest.mark.extended


def list_runs():
    """Yield each idiom in each mode. CI runs every hook and a third of the others, in one mode."""
    for name, case in IDIOMS.items():
        turn = crc32(name.encode()) % 6
        sampled = "method" if case.hooks else {0: "traced", 1: "traced_alone"}.get(turn)
        for mode in list_modes(name):
            yield pytest.param(name, mode, marks=() if mode == sampled else pytest.mark.slow)


def check_warnings(outcome, pattern):
    """Require the warning with this pattern, if there is one, and allow no other."""
    assert bool(outcome.warnings) == bool(pattern), outcome.warnings
    assert all(re.search(pattern, text) for text in outcome.warnings), outcome.warnings


@pytest.mark.parametrize(("name", "mode"), [*list_runs()])
def test_idiom_equals_the_plain_loop_or_is_reported(name, mode):
    case = IDIOMS[name]
    expected, whole = run_plain_loop(case, mode == "kept"), run_fedlocal(case, mode)
    if refusal := find_pattern(REFUSALS, name, mode):
        assert re.search(refusal, whole.refusal)
        return
    assert not whole.refusal
    difference = find_pattern(DIFFERENCES, name, mode)
    errors = find_differences(case, whole.tensors, expected)
    assert bool(errors) == bool(difference), errors
    resumed = run_fedlocal(case, mode, resumes=True)
    for outcome in (whole, resumed):
        check_warnings(outcome, difference or find_pattern(NOTICES, name, mode))
        assert name in FALLBACKS or not outcome.fallbacks, outcome.fallbacks
    if not difference:
        assert not resumed.refusal
        torch.testing.assert_close(resumed.tensors, whole.tensors, rtol=0, atol=0)
