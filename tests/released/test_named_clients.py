"""Runs of version 0.4 keep their partition, their K and the spellings of their names."""

import json
import shutil
from pathlib import Path

import pytest

from tests.cli.conftest import cli, here  # noqa: F401 - fixtures
from tests.released.stored import ENDS, end_of
from tests.released.stored_named_clients import KEYS, RUN, write_sites


@pytest.fixture
def ends(here):  # noqa: F811
    """Copy the stored folders, and return the end of an uninterrupted run of each seed."""
    shutil.copytree(Path(__file__).parent / "5e9bdec/named_clients", here, dirs_exist_ok=True)
    write_sites(here / "sites.npz")
    return [
        end | {key: pytest.approx(end[key], rel=1e-10) for key in ENDS}
        for end in json.loads((here / "ends.json").read_text())
    ]


@pytest.mark.parametrize("command", [["resume=run"], [*RUN, "hydra.run.dir=run"]])
def test_a_run_resumes_with_its_partition(ends, cli, command):  # noqa: F811
    done = cli(*command)
    assert done.code == 0 and "8 clients by dirichlet" in done.out, done
    assert end_of(Path("run"), KEYS) == ends[0]
    assert "(finished before)" in cli(*command).out


def test_jobs_that_begin_in_a_resumed_sweep_are_split_like_the_first(ends, cli):  # noqa: F811
    assert not Path("sweep/1").exists()
    assert cli("resume=sweep").code == 0
    assert [end_of(Path(f"sweep/{seed}"), KEYS) for seed in (0, 1)] == ends
    # By now no job states the former version.
    shutil.rmtree("sweep/1")
    assert cli("resume=sweep").code == 0
    assert end_of(Path("sweep/1"), KEYS) == ends[1]
