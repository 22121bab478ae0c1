"""Runs of 0.6 and 0.7 whose data function draws its split resume on their own rows."""

import json
import shlex
import shutil

import numpy as np
import pytest

from fedlocal.config.build import build
from fedlocal.config.compose import compose
from fedlocal.config.stored_split import restore_data_split
from tests.released.stored_splits import CASES, prepare_sweep
from tests.support.data.splits import number_rows, read_losses, read_sets, split_plainly, watch_rows
from tests.support.released import find_stored

pytestmark = pytest.mark.extended

V0_6 = "78d0e80"
V0_7 = "f736fdd"
UNREPEATABLE = {(V0_6, "unseeded"), (V0_6, "unseeded_transform"), (V0_6, "own_generator")}
QUICK = {(V0_6, "transformed"), (V0_7, "transformed")}


@pytest.fixture
def resume(cli, here, monkeypatch):
    """Extend a stored sweep."""
    watch_rows(monkeypatch)

    def call(release, case, *more):
        if not (here / case).exists():
            copy_sweeps(release, here)
        return cli(*prepare_sweep(case, here), *more, f"hydra.sweep.dir={case}")

    return call


def copy_sweeps(release, folder):
    shutil.copytree(find_stored(f"{release}/splits"), folder, dirs_exist_ok=True)


def assert_stored_losses(folder, case):
    stored = json.loads((folder / "losses.json").read_text())[case]
    assert read_losses(folder / case) == pytest.approx(stored, abs=1e-12)


@pytest.mark.parametrize(
    ("release", "case"),
    [
        pytest.param(release, case, marks=[] if (release, case) in QUICK else [pytest.mark.slow])
        for release in (V0_6, V0_7)
        for case in CASES
        if (release, case) not in UNREPEATABLE
    ],
)
def test_two_resumes_end_as_the_release_did(release, case, resume, here):
    said = ""
    for rounds in (2, 3):
        outcome = resume(release, case, f"rounds={rounds}")
        assert outcome.code == 0, outcome.err
        said += outcome.out + outcome.err
    assert_stored_losses(here, case)
    today = split_plainly(here / f"{CASES[case][0]}.py")
    jobs = [read_sets(path.parent) for path in here.glob(f"{case}/*/rows.jsonl")]
    assert said.count("keeps the rows") == sum(first != today for first, _ in jobs)


@pytest.mark.parametrize("release", [V0_6, pytest.param(V0_7, marks=pytest.mark.slow)])
def test_a_new_run_keeps_the_numbers_of_a_function_that_seeds_itself(release, resume, here):
    copy_sweeps(release, here)
    shutil.rmtree(here / "seed_inside/0")
    assert resume(release, "seed_inside", "rounds=3").code == 0
    assert_stored_losses(here, "seed_inside")


@pytest.mark.parametrize(
    ("case", "jobs"),
    [("unseeded_transform", 2), pytest.param("own_generator", 1, marks=pytest.mark.slow)],
)
def test_corrected_transforms_keep_the_rows_and_warn_once(case, jobs, resume, here):
    first, second = (resume(V0_6, case, f"rounds={rounds}") for rounds in (2, 3))
    assert first.code == second.code == 0
    assert (first.out + first.err).count("partition is the same, but cannot prove") == jobs
    assert "prove" not in second.out + second.err
    for job in range(jobs):
        began = split_plainly(here / f"{CASES[case][0]}.py", calls=job + 1)
        assert read_sets(here / case / str(job)) == [began] * 2


def test_a_node_rebuilds_the_rows_from_the_overrides_of_its_server(here, monkeypatch):
    copy_sweeps(V0_7, here)
    monkeypatch.syspath_prepend(here)
    line = " ".join(prepare_sweep("plain", here)[1:]).replace("seed=0,1", "seed=1")
    [kept] = restore_data_split(compose(line).cfg, here / "plain/1")
    job = build(compose(f"{line} {shlex.quote(f'++{kept}')}").cfg)
    began = split_plainly(here / "seed_at_top.py", calls=2)
    assert {*number_rows(job.simulation.clients.x)} == began["train"]


@pytest.mark.parametrize("has_classes", [True, False])
def test_a_split_that_no_seed_has_fixed_is_refused(has_classes, resume, here):
    copy_sweeps(V0_6, here)
    if not has_classes:
        with np.load(path := here / "unseeded/0/partition.npz") as stored:
            arrays = {name: stored[name] for name in stored if name != "label_histogram"}
        np.savez(path, **arrays)
    outcome = resume(V0_6, "unseeded", "rounds=2")
    assert outcome.code == 2
    assert "cannot be rebuilt" in outcome.err


@pytest.mark.parametrize("text", ["{", "[]", '{"format": 6, "replay": {"release": "1"}}'])
def test_a_damaged_record_is_refused_with_its_remedy(text, resume, here):
    copy_sweeps(V0_7, here)
    (here / "unseeded/0/split.json").write_text(text)
    outcome = resume(V0_7, "unseeded", "rounds=2")
    assert outcome.code == 2
    assert "split.json" in outcome.err and "remove it" in outcome.err
