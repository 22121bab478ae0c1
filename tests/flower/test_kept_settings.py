"""The ServerApp finds the settings that a run keeps, and sends them to its nodes."""

import shutil
from collections.abc import Sequence
from pathlib import Path

import pytest

from fedlocal.flower import run_in_process
from fedlocal.flower.client_app import app as client_app
from fedlocal.flower.server_app import app as server_app
from fedlocal.jobs.provenance import load_origin
from tests.released.stored import end_of
from tests.released.stored_named_clients import KEYS, RUN
from tests.support.gpu_fixtures import engine_in_process  # noqa: F401 - fixture
from tests.support.named_clients import ends  # noqa: F401 - fixture

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("cli")]


def serve(overrides: Sequence[str], folder: str) -> None:
    run_in_process(server_app, client_app, 2, {"overrides": " ".join(overrides), "folder": folder})


def test_a_stored_run_without_a_checkpoint_starts_again_as_a_new_run(ends):  # noqa: F811
    # The nodes have no states that fit a checkpoint of one process.
    shutil.rmtree("run/checkpoint")
    serve(RUN, "run")
    kept = load_origin(Path("run")).config
    split = f"K={kept['K']}", f"partition._target_={kept['partition']['_target_']}"
    serve([*RUN, *split, "batch_order=round", "strategy.weights=uniform"], "new")
    assert end_of(Path("run"), KEYS) == end_of(Path("new"), KEYS)
    written = Path("run/summary.json").read_bytes()
    serve(RUN, "run")
    assert Path("run/summary.json").read_bytes() == written


def test_a_line_that_had_not_begun_runs_as_in_a_new_folder(ends):  # noqa: F811
    Path("lines").mkdir()
    Path("run").rename("lines/0")
    shutil.rmtree("lines/0/checkpoint")
    serve([*RUN, "\n", *RUN, "seed=1"], "lines")
    serve([*RUN, "seed=1"], "new")
    assert end_of(Path("lines/1"), KEYS) == end_of(Path("new"), KEYS)


def test_a_new_job_of_an_earlier_sweep_is_found_again(ends, cli, engine_in_process):  # noqa: F811
    given = [*RUN, "runtime=flower", "seed=1"]
    sweep = "-m", *given, "hydra.sweep.dir=sweep"
    assert cli(*sweep).code == 0
    assert load_origin(Path("sweep/1")).overrides == given
    assert "(finished before)" in cli(*sweep).out


def test_a_reference_gives_the_partition_in_every_process(ends, cli, engine_in_process):  # noqa: F811
    given = *RUN, "rounds=1", "runtime=flower", "name=a${partition.alpha}", "hydra.run.dir=new"
    assert cli(*given).code == 0
    assert load_origin(Path("new")).config["partition"]["alpha"] == 0.1
    assert "(finished before)" in cli(*given).out
