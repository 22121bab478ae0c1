"""The ServerApp finds the settings that a run keeps, and sends them to its nodes."""

import shutil
from collections.abc import Sequence
from pathlib import Path

import pytest

from fedlocal.flower.client_app import app as client_app
from fedlocal.flower.inprocess import run_in_process
from fedlocal.flower.server_app import app as server_app
from fedlocal.jobs.provenance import load_origin, save_origin
from tests.released.stored import end_of
from tests.released.stored_named_clients import KEYS, RUN
from tests.support.gpu_fixtures import engine_in_process  # noqa: F401 - fixture
from tests.support.named_clients import ends  # noqa: F401 - fixture

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("cli")]


def serve(overrides: Sequence[str], folder: str) -> None:
    run_in_process(server_app, client_app, 2, {"overrides": " ".join(overrides), "folder": folder})


def reading_of(folder: str) -> int:
    return load_origin(Path(folder)).config["dataset"]["reading"]


def test_nodes_compute_what_the_earlier_version_did(ends):  # noqa: F811
    # The nodes have no states that fit a checkpoint of one process.
    shutil.rmtree("run/checkpoint")
    serve(RUN, "run")
    assert end_of(Path("run"), KEYS) == ends[0]
    written = Path("run/summary.json").read_bytes()
    serve(RUN, "run")
    assert Path("run/summary.json").read_bytes() == written


def test_lines_that_had_not_begun_read_the_data_as_the_first_one(ends):  # noqa: F811
    Path("lines").mkdir()
    Path("run").rename("lines/0")
    shutil.rmtree("lines/0/checkpoint")
    lines = *RUN, "\n", *RUN, "seed=1"
    serve(lines, "lines")
    assert [end_of(Path(f"lines/{seed}"), KEYS) for seed in (0, 1)] == ends
    # By now no line states the former version.
    shutil.rmtree("lines/1")
    serve(lines, "lines")
    assert end_of(Path("lines/1"), KEYS) == ends[1]


def test_a_reading_that_one_job_was_given_is_not_that_of_the_others(ends, cli):  # noqa: F811
    short = *RUN, "rounds=1"
    assert cli("-m", *short, "dataset.reading=1", "hydra.sweep.dir=new").code == 0
    assert cli("-m", *short, "hydra.sweep.dir=new").code == 0
    assert [reading_of(f"new/{job}") for job in (0, 1)] == [1, 3]
    first = load_origin(Path("sweep/0"))
    given = [*first.overrides, "dataset.reading=1"]
    config = first.config | {"dataset": first.config["dataset"] | {"reading": 1}}
    save_origin(Path("sweep/0"), first._replace(overrides=given, config=config))
    outcome = cli("-m", *short, "seed=1", "hydra.sweep.dir=sweep")
    assert "uses dataset.reading=2, which is how fedlocal 0.4.0 read the data" in outcome.out
    assert reading_of("sweep/1") == 2


def test_a_new_job_of_an_earlier_sweep_is_found_again(ends, cli, engine_in_process):  # noqa: F811
    given = [*RUN, "runtime=flower", "seed=1"]
    sweep = "-m", *given, "hydra.sweep.dir=sweep"
    assert cli(*sweep).code == 0
    assert load_origin(Path("sweep/1")).overrides == given
    assert end_of(Path("sweep/1"), KEYS) == ends[1]
    assert "(finished before)" in cli(*sweep).out


def test_a_reference_gives_the_partition_in_every_process(ends, cli, engine_in_process):  # noqa: F811
    given = *RUN, "rounds=1", "runtime=flower", "name=a${partition.alpha}", "hydra.run.dir=new"
    assert cli(*given).code == 0
    assert load_origin(Path("new")).config["partition"]["alpha"] == 0.1
    assert "(finished before)" in cli(*given).out


def test_a_run_keeps_a_code_that_its_statistics_lack(lab, caplog):
    settings = "dataset.missing=[age:0] dataset.indicators=true"
    lab.run(f"{settings} dataset.reading=1 rounds=2")
    # Make it the origin of an earlier version, which had no such key.
    origin = load_origin(lab.folder)
    origin.overrides.remove("dataset.reading=1")
    del origin.config["dataset"]["reading"]
    save_origin(lab.folder, origin._replace(versions=origin.versions | {"fedlocal": "0.5.0"}))
    caplog.clear()
    lab.run(f"{settings} rounds=4")
    assert "describe the tables again" in caplog.text
    assert lab.weights() == lab.undisturbed(f"{settings} dataset.reading=1 rounds=4")
