"""Runs that an earlier version began go on with what it did, where a default has changed."""

import json
from functools import reduce
from operator import getitem
from pathlib import Path

import pytest

from fedlocal import read_rows
from fedlocal.jobs.provenance import load_origin, save_origin

pytestmark = pytest.mark.extended

RUN = ("dataset=synthetic", "model=logistic", "K=4", "H=3", "checkpoint.keep=true", "device=cpu")
SHORT, LONG = ("rounds=2", "hydra.run.dir=run"), ("rounds=4", "hydra.run.dir=whole")
OWN = "_target_: fedlocal.slots.inner.CosineRate\nlr: 0.1\nrounds: 4\n"


def begun_before(folder: Path, key: str, lacked: bool) -> None:
    """Let the run in a folder be one of 0.3, whose default was this setting, or which lacked it."""
    origin = load_origin(folder)
    *parts, name = key.split(".")
    if lacked:
        del reduce(getitem, parts, origin.config)[name]
    overrides = [one for one in origin.overrides if not one.startswith(f"{key}=")]
    versions = origin.versions | {"fedlocal": "0.3.0"}
    stored = origin._replace(overrides=overrides, versions=versions)._asdict()
    # Such a file is older than its number and its checksum.
    (folder / "origin.json").write_text(json.dumps(stored))


@pytest.mark.parametrize(
    ("given", "setting", "lacked"),
    [
        ("rate=warmup_cosine rate.steps=4 rate.rate.rounds=4", "rate.rate.after=0", True),
        (
            "strategy=mime companion=ditto clock.gradients_per_step=1",
            "companion.momentum=0.9",
            False,
        ),
    ],
)
def test_it_goes_on_as_it_began(cli, here, given, setting, lacked):
    former = *RUN, *given.split(), setting
    assert cli(*former, *SHORT).code == 0 and cli(*former, *LONG).code == 0
    begun_before(here / "run", setting.partition("=")[0], lacked)
    outcome = cli("resume=run", "rounds=4")
    assert outcome.code == 0 and f"run keeps {setting}, as it did at its start" in outcome.out
    ends = [read_rows(here / run)[-1] | {"wall_seconds": 0} for run in ("run", "whole")]
    assert ends[0] == ends[1]


@pytest.mark.parametrize(
    "runtime",
    ["vmapped", pytest.param("flower", marks=[pytest.mark.integration, pytest.mark.slow])],
)
def test_it_goes_on_without_a_component_that_its_recipe_has_gained(shell, here, runtime):
    recipe = here / "conf/experiment/mine.yaml"
    recipe.parent.mkdir(parents=True)
    recipe.write_text("# @package _global_\ndtype: float64\n")
    given = *RUN, "hydra.searchpath=[file://conf]", "experiment=mine"
    assert shell(*given, *SHORT, f"runtime={runtime}").code == 0 and shell(*given, *LONG).code == 0
    recipe.write_text(f"{recipe.read_text()}defaults: [override /rate: inverse_time]\n")
    assert shell("resume=run", "rounds=4").code == 0
    ends = [read_rows(here / name)[-1]["test_loss"] for name in ("run", "whole")]
    assert ends[0] == pytest.approx(ends[1], rel=1e-12)


def test_a_run_of_the_latest_release_goes_on_without_a_key_that_its_option_has_gained(cli, here):
    (here / "conf/rate").mkdir(parents=True)
    (here / "conf/rate/mine.yaml").write_text(OWN)
    given = *RUN, "hydra.searchpath=[file://conf]", "rate=mine"
    assert cli(*given, *SHORT).code == 0 and cli(*given, *LONG).code == 0
    origin = load_origin(here / "run")
    versions = origin.versions | {"fedlocal": "0.10.0"}
    save_origin(here / "run", origin._replace(versions=versions, options={}))
    (here / "conf/rate/mine.yaml").write_text(f"{OWN}last: 0.05\n")
    assert "run keeps ~rate.last, as it did at its start" in cli("resume=run", "rounds=4").out
    assert read_rows(here / "run")[-1]["lr"] == read_rows(here / "whole")[-1]["lr"]


def test_an_option_of_the_users_own_lacks_the_setting_too(cli, here):
    (here / "conf/rate").mkdir(parents=True)
    (here / "conf/rate/mine.yaml").write_text(OWN)
    given = *RUN, "hydra.searchpath=[file://conf]", "rate=mine"
    assert cli(*given, *SHORT).code == 0
    origin = load_origin(here / "run")
    save_origin(here / "run", origin._replace(versions=origin.versions | {"fedlocal": "0.3.0"}))
    assert cli(*given, *SHORT, "rounds=4").code == 0
    assert len(read_rows(here / "run")) == 4
