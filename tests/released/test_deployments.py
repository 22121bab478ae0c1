"""Deployments and runs on Flower's engine that a release has stored open, and continue."""

import json
from dataclasses import replace
from pathlib import Path
from shutil import copytree

import numpy as np
import pytest

import fedlocal
from fedlocal import read_rows
from fedlocal.flower.deploy.submissions import SUBMISSION_FILE, load_submission, locate_submission
from fedlocal.flower.node.store import load_records
from fedlocal.flower.protocol.sites import load_sites
from fedlocal.flower.server import run_start
from fedlocal.jobs.provenance import load_origin
from fedlocal.runs.record.record import load_record
from fedlocal.settings.errors import ConfigError
from tests.released.stored import SITE_RUNS, end_of
from tests.support.flower.lab import NAMES, ROWS, Lab
from tests.support.gpu_fixtures import engine_in_process  # noqa: F401 - fixture
from tests.support.released import find_stored, list_stored, read_batch_order, read_format
from tests.support.rounds.private_runs import is_epsilon_of
from tests.support.run_folders import digests

RELEASES = [name.partition("/")[0] for name in list_stored("folders/deployed")]
pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("in_empty_folder")]
each_release = pytest.mark.parametrize("release", RELEASES)


@pytest.fixture
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def restore_lab(release, name):
    """Copy a stored deployment to the relative path that its settings name."""
    lab = Lab(Path("deployed", name))
    copytree(find_stored(f"{release}/folders/deployed/{name}"), lab.home, dirs_exist_ok=True)
    return lab


def read_stored_end(release, name):
    end = json.loads(find_stored(f"{release}/folders/ends.json").read_text())[name]
    floats = {key: value for key, value in end.items() if isinstance(value, float)}
    return end | {key: pytest.approx(value, rel=1e-10) for key, value in floats.items()}


@each_release
def test_a_deployment_continues_with_the_states_of_its_sites(release):
    lab = restore_lab(release, "states")
    before = read_rows(lab.folder)
    lab.run(SITE_RUNS["states"])
    assert end_of(lab.folder) == read_stored_end(release, "deployed/states")
    assert len(before) == 3 and read_rows(lab.folder)[:3] == before
    stored = f"batch_order={read_batch_order(release)} strategy.weights=uniform"
    expected = lab.undisturbed(f"{SITE_RUNS['states']} {stored}")
    for name, values in lab.weights().items():
        np.testing.assert_allclose(values, expected[name], rtol=1e-9)


@each_release
def test_a_private_deployment_counts_the_repeated_round(release):
    lab = restore_lab(release, "private")
    lab.run(SITE_RUNS["private"])
    # The sites take two steps in each of the six rounds, and computed round 4 twice.
    report = lab.summary()["privacy"]
    assert (report["rounds"], [site["steps"] for site in report["sites"]]) == (6, [14] * 3)
    assert report["epsilon_of_rounds"] == is_epsilon_of(2, 14, 8 / min(ROWS.values()))


def check_engine_run_continues(release, cli):
    copytree(find_stored(f"{release}/folders/unfinished/engine"), "run")
    outcome = cli("resume=run")
    assert outcome.code == 0, outcome.err
    end = read_stored_end(release, "unfinished/engine")
    assert end_of(Path("run"), [*end]) == end


@each_release
@pytest.mark.parametrize("workers", [1, 2])
def test_a_run_of_the_engine_continues(release, workers, cli, engine_in_process, monkeypatch):  # noqa: F811
    monkeypatch.setattr("fedlocal.flower.engine.engine._count_usable_cores", lambda: workers)
    check_engine_run_continues(release, cli)
    assert [engine.actors for engine in engine_in_process] == [workers]


@each_release
@pytest.mark.slow  # the test above has it without Ray
@pytest.mark.integration
def test_a_run_continues_on_the_real_engine(release, cli):
    check_engine_run_continues(release, cli)


@each_release
def test_the_folders_of_a_finished_deployment_open_and_stay_unchanged(release):
    lab = restore_lab(release, "finished")
    before = digests(lab.home)
    assert [site.model_round for site in load_sites(lab.folder)] == [6] * 3
    for name in NAMES:
        answers = fedlocal.predict(lab.model_at(name), lab.table(name))
        assert len(answers) == ROWS[name] and {*answers["outcome"]} <= {"ill", "well"}
        files = [*(lab.home / name / "state").glob("*.npz")]
        # From format 8 on, the clients' states are in a database.
        assert len(files) == (2 if read_format(release) < 8 else 1)
        assert all(map(load_records, files))
    assert digests(lab.home) == before


def edit_sites(lab, edit):
    file = lab.folder / "sites.json"
    stored = json.loads(file.read_text())
    for site in stored["sites"]:
        outline = json.loads(site["outline"])
        edit(site, outline)
        site["outline"] = json.dumps(outline)
    file.write_text(json.dumps(stored))


def check_refusal(lab, settings, cause):
    """Check that a run is refused with remedies before any message, and that only its log grows."""
    before = digests(lab.home)
    with pytest.raises(ConfigError, match=rf"{cause}.*\(commit 8fb1f4b\).* a new run") as refusal:
        lab.run(settings)
    changed = {Path(name).name for name, _ in digests(lab.home).items() - before.items()}
    assert changed == {"events.log"} and lab.messages == []
    return str(refusal.value)


def test_a_deployment_that_lost_clients_continues_only_with_min_nodes(monkeypatch):
    load = run_start.load_checkpoint

    def load_without_an_update(*arguments):
        saved = load(*arguments)
        first = saved.progress.records[0]
        saved.progress.records[0] = first._replace(steps=first.steps * [0, 1, 1])
        saved.progress.history[0]["answered"] = 2
        return saved

    monkeypatch.setattr(run_start, "load_checkpoint", load_without_an_update)
    lab = restore_lab("8fb1f4b", "states")
    check_refusal(lab, SITE_RUNS["states"], "missing node. To accept that, state runtime.min_nodes")
    lab.run(f"{SITE_RUNS['states']} runtime.min_nodes=3")
    assert lab.rounds_done() == 6


def test_a_deployment_that_began_with_noise_from_its_seed_is_refused():
    lab = restore_lab("8fb1f4b", "private")
    # The sites of 0.5 reported no noise.
    edit_sites(lab, lambda site, outline: outline.pop("noise"))
    assert "add the epsilons" in check_refusal(lab, SITE_RUNS["private"], "noise from its seed")


def test_a_deployment_whose_held_out_rows_may_have_leaked_is_refused():
    def split_again(site, outline):
        """Leave what 0.7 stored after a change of the data."""
        del outline["split"]
        site["data_changes"] = [{"after_round": 2, "rows_before": 9, "rows_after": 10}]

    lab = restore_lab("8fb1f4b", "finished")
    edit_sites(lab, split_again)
    check_refusal(lab, f"{SITE_RUNS['finished']} rounds=7", "site north changed before it recorded")
    lab.run(SITE_RUNS["finished"])
    assert lab.rounds_done() == 6


def test_other_data_than_a_release_read_refuse_a_deployment_before_it_waits_for_sites(monkeypatch):
    lab = restore_lab("8fb1f4b", "states")
    origin = load_origin(lab.folder)._replace(superseded_rules=["parser"])
    monkeypatch.setattr("fedlocal.flower.server.run_start.load_origin", lambda _: origin)
    monkeypatch.setattr("fedlocal.runs.resume.digest_run_data", lambda _: "new")
    lab.down.update(NAMES)
    check_refusal(lab, SITE_RUNS["states"], "its files were parsed differently")


def test_a_rule_of_the_table_refuses_a_deployment_before_it_waits_for_sites(monkeypatch):
    lab = restore_lab("8fb1f4b", "states")
    # As if the run had kept this rule of an earlier release.
    record = replace(load_record(lab.folder), superseded_rules=["drift_rate"])
    monkeypatch.setattr("fedlocal.flower.server.run_start.load_record", lambda _: record)
    lab.down.update(NAMES)
    check_refusal(lab, SITE_RUNS["states"], "drift_rate was 1")


def test_a_stored_submission_gets_the_present_settings():
    overrides = ["dataset.reading=3", "clock.law._target_=fedlocal.rounds.clock.Pareto"]
    folder = locate_submission(Path("link"), "run")
    folder.mkdir(parents=True)
    stored = {"format": 7, "folder": "run", "overrides": overrides, "directory": "."}
    (folder / SUBMISSION_FILE).write_text(json.dumps(stored))
    assert load_submission(Path("link"), "run").overrides == ["clock.law._target_=fedlocal.Pareto"]
