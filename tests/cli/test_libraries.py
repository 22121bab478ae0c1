"""The command exempts its libraries from garbage collection, but never a user's objects."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.extended

SCRIPT = """
import gc, sys, types
from fedlocal.cli.hydra_job import import_libraries_and_freeze_gc

# Stands in for torch and the code of a run.
sys.modules["fedlocal.builders.run"] = types.ModuleType("build")
{before}
count = gc.get_freeze_count()
import_libraries_and_freeze_gc()
print(gc.get_freeze_count() > count, gc.isenabled())
"""


@pytest.mark.parametrize(
    ("before", "frozen_and_enabled"),
    [
        ("", "True True"),
        ("sys.modules['torch'] = types.ModuleType('torch')", "False True"),
        ("gc.disable()", "False False"),
    ],
    ids=["command", "script with torch", "collector off"],
)
def test_only_a_fresh_process_is_frozen(before, frozen_and_enabled):
    command = [sys.executable, "-c", SCRIPT.format(before=before)]
    assert subprocess.check_output(command, text=True).strip() == frozen_and_enabled
