"""Runs of version 0.4 keep their partition, their K and the spellings of their names."""

import shutil
from pathlib import Path

import pytest

from tests.released.stored import end_of
from tests.released.stored_named_clients import KEYS, RUN
from tests.support.named_clients import (
    ends,  # noqa: F401
)

pytestmark = pytest.mark.extended


@pytest.mark.parametrize(
    "command",
    [
        ["resume=run"],
        pytest.param([*RUN, "hydra.run.dir=run"], marks=pytest.mark.slow),
        [*RUN[::-1], "seed=0", "hydra.run.dir=run"],
    ],
)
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


@pytest.mark.parametrize(
    "added",
    [pytest.param("lr=0.1,0.2", marks=pytest.mark.slow), "K=4,8", "partition=iid,dirichlet"],
)
def test_a_sweep_gains_a_setting_and_resumes_its_run(ends, cli, added):  # noqa: F811
    sweep = "-m", *RUN, added, "hydra.sweep.dir=sweep"
    done = cli(*sweep)
    assert done.code == 0 and "other runs remain" not in done.out + done.err, done
    assert end_of(Path("sweep/0"), KEYS) == ends[0]
    assert len([*Path("sweep").glob("*/summary.json")]) == 2
    assert cli(*sweep).out.count("(finished before)") == 2


def test_a_setting_that_differs_is_all_that_a_refusal_names(ends, cli):  # noqa: F811
    assert "another run: seed: 0 -> 1; give" in cli(*RUN, "seed=1", "hydra.run.dir=run").err
    given = "dataset.reading=3", "hydra.run.dir=run"
    assert "another run: dataset.reading: 2 -> 3; give" in cli(*RUN, *given).err
