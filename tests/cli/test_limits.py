"""The page of limits states those of the code, and input past them needs little memory."""

import subprocess
import sys

import pytest

from fedlocal.cli.sweeps.values import MAX_GRID_POINTS, MAX_JOBS
from fedlocal.data.tables.files.layout import MAX_COLUMNS
from fedlocal.settings.overrides import MAX_ALIASED, MAX_DEPTH
from tests.support import forks
from tests.support.paths import ROOT

CAPPED = (
    "import resource; resource.setrlimit(resource.RLIMIT_DATA, (2 << 30, 2 << 30));"
    "from fedlocal.cli.main import main; main()"
)


def run_in_new_process(given):
    done = subprocess.run([sys.executable, "-c", CAPPED, *given], capture_output=True, text=True)
    return forks.Ended(done.returncode, done.stdout, done.stderr)


def run_in_fork(given):
    # The other gigabyte is for the libraries, which a fork has imported.
    return forks.run_with_spare_memory(1 << 30, forks.fedlocal, *given)


def test_the_page_states_each_limit():
    rows = (ROOT / "docs/reference/execution.md").read_text().splitlines()
    limits = {"jobs": MAX_JOBS, "Optuna": MAX_GRID_POINTS, "overrides": MAX_DEPTH}
    for word, limit in (limits | {"aliases": MAX_ALIASED, "columns": MAX_COLUMNS}).items():
        (row,) = (row for row in rows if row.startswith("|") and word in row.split("|")[1])
        assert row.split("|")[2].split()[0].rstrip(".;") == f"{limit:,}"


@pytest.mark.extended
@pytest.mark.skipif(sys.platform != "linux", reason="the cap on memory needs Linux")
@pytest.mark.parametrize(
    ("given", "said"),
    [
        (["model.hidden=" + "[" * 500 + "]" * 500], f"{MAX_DEPTH}"),
        (
            ["dataset=csv", "dataset.path=wide.csv", "dataset.target=a"],
            f"{MAX_COLUMNS:,} columns",
        ),
        ([f"model.hidden={[2000] * 500}"], "the model's parameters take at least"),
    ],
    ids=["nesting", "columns", "model"],
)
@pytest.mark.parametrize(
    "run", [run_in_fork, pytest.param(run_in_new_process, marks=pytest.mark.slow)]
)
def test_input_past_a_limit_is_refused_within_two_gigabytes(here, given, said, run):
    (here / "wide.csv").write_text("a," * (MAX_COLUMNS + 1))
    done = run(given)
    (line,) = done.err.splitlines()
    assert done.code in (1, 2) and said in line
