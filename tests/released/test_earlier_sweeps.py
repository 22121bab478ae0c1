"""Runs and sweeps that a correction concerns continue under today's rules, or are refused.

A refused job stays unchanged, and the jobs that have not started equal those of a new sweep.
"""

import json
import runpy
import shutil
from pathlib import Path

import pytest

from fedlocal.jobs.provenance import load_origin
from fedlocal.objective.checks.loss_choice import compute_squared_error
from fedlocal.report.report import ReportOptions, build_report
from fedlocal.report.runs import read_all_runs
from fedlocal.runs.checkpoints.fingerprint import Identity
from tests.released import (
    corrected_parts,
    stored_extended_recipes,
    stored_filled_splits,
    stored_named_clients,
    stored_own_names,
    stored_recipe_sweeps,
    stored_splits,
)
from tests.released.stored import ENDS, SERVE, end_of
from tests.support.released import find_stored, list_stored
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.run_folders import digests
from tests.support.strategies_in_conf import BY_EXAMPLES, NAMES, state_weights

pytestmark = pytest.mark.extended

DATA = "its data differ. Unless they were edited, it follows a superseded rule"


def copy(name, here):
    """Copy stored folders, and return the ends of their uninterrupted runs."""
    shutil.copytree(find_stored(name), here, dirs_exist_ok=True)
    return json.loads(next(here.glob("[el]*s.json")).read_text())


def digest_results(folder):
    """Return the digests of a job's files, except for those that Hydra writes at every launch."""
    return {name: one for name, one in digests(folder).items() if ".hydra" not in str(name)}


def assert_ends_at(folder, end):
    assert end_of(Path(folder), end) == {
        key: pytest.approx(value, rel=1e-10) if value and key in ENDS else value
        for key, value in end.items()
    }


def assert_equals_a_new_run(cli, job):
    origin = load_origin(Path(job))
    method = origin.config["strategy"]["_target_"].rpartition(".")[2]
    weights = "examples" if method in BY_EXAMPLES else "uniform"
    earlier = state_weights(method, weights) if method in NAMES else []
    assert cli(*origin.overrides, *earlier, "batch_order=round", "hydra.run.dir=new").code == 0
    assert_ends_at(job, end_of(Path("new")))


@pytest.mark.parametrize(
    ("archive", "refused", "new", "cause"),
    [
        ("20b5654/copied_tests", "sweep/1", "sweep/2", "also scored on its copies"),
        ("f736fdd/client_tests", "sweep/1", "sweep/2", DATA),
        ("409c62e/corrected_parts", "sweep/0", "sweep/1", "superseded rule (own_code)"),
        ("5e9bdec/named_clients", "sweep/0", "sweep/1", DATA),
    ],
)
def test_a_refused_job_does_not_stop_its_sweep(here, cli, archive, refused, new, cause):
    if archive.endswith("/client_tests"):
        pytest.importorskip("flwr_datasets")
    copy(archive, here)
    shutil.copy(corrected_parts.__file__, here)
    stored_named_clients.write_sites(here / "sites.npz")
    before = digest_results(here / refused)
    assert not Path(new).exists()
    outcome = cli("resume=sweep")
    assert outcome.code and cause in outcome.err and f"(commit {archive[:7]})" in outcome.err
    assert digest_results(here / refused) == before
    assert_equals_a_new_run(cli, new)
    groups = build_report(read_all_runs([here / "sweep"])[0], ReportOptions()).groups
    assert [len(group.runs) for group in groups] == [1] * len(groups)


@pytest.mark.parametrize("run", ["f736fdd/client_tests/copies", "5e9bdec/named_clients/run"])
def test_a_run_whose_clients_had_other_examples_is_refused(here, cli, run):
    archive, _, name = run.rpartition("/")
    copy(archive, here)
    stored_named_clients.write_sites(here / "sites.npz")
    before = digests(here / name)
    assert DATA in cli(f"resume={name}").err
    assert digests(here / name) == before


@pytest.mark.parametrize("name", stored_extended_recipes.RUNS)
def test_a_run_keeps_the_settings_of_a_recipe_that_has_changed(here, cli, name):
    ends = copy("5e9bdec/extended_recipes", here)
    stored_extended_recipes.write_inputs(here)
    for rounds in (2, 3):
        assert cli(f"resume={name}", f"rounds={rounds}").code == 0
    assert_ends_at(name, ends[name])


def test_a_started_job_keeps_its_recipe_and_a_new_job_gets_the_present_one(here, cli):
    ends = copy("5e9bdec/extended_recipes", here)
    stored_extended_recipes.write_inputs(here)
    assert cli("resume=sweep").code == 0
    assert load_origin(here / "sweep/1").config["dataset"]["normalize"] == "standard"
    assert len(build_report(read_all_runs([here / "sweep"])[0], ReportOptions()).groups) == 2
    assert cli("resume=sweep/0", "rounds=3").code == 0
    assert_ends_at("sweep/0", ends["sweep/0"])


@pytest.mark.parametrize("name", stored_own_names.RUNS)
def test_a_run_continues_although_its_command_or_its_files_mean_something_else(here, cli, name):
    ends = copy("8fb1f4b/own_names", here)
    for rounds in (2, 3):
        assert cli(f"resume={name}", f"rounds={rounds}").code == 0
    assert_ends_at(name, ends[name])


@pytest.mark.parametrize("name", stored_filled_splits.RUNS)
def test_a_run_keeps_its_split_and_its_clock_and_reports_keep_it_apart(
    here, cli, monkeypatch, name
):
    ends = copy("8fb1f4b/filled_splits", here)
    if name == "numeric":
        # The last bits of its generated data depend on NumPy's version, and so does their digest.
        monkeypatch.setattr(Identity, "difference", lambda *_: "")
    settings = *stored_filled_splits.RUNS[name].split(), "batch_order=round", "seed=1"
    settings += ("strategy.weights=uniform",) * (name != "two_gradients")

    def count_groups(rounds):
        assert cli(*settings, f"rounds={rounds}", f"hydra.run.dir=new{rounds}").code == 0
        runs, _ = read_all_runs([here / name, here / f"new{rounds}"])
        return len(build_report(runs, ReportOptions()).groups)

    assert count_groups(1) == (1 if name == "unchanged" else 2)
    for rounds in (2, 3):
        assert cli(f"resume={name}", f"rounds={rounds}").code == 0
    assert_ends_at(name, ends[name])
    assert count_groups(3) == (1 if name == "unchanged" else 2)


def test_nodes_get_the_stored_split(here):
    ends = copy("8fb1f4b/filled_splits", here)
    exec(f"{SERVE}serve('{stored_filled_splits.ON_NODES} rounds=3', 'nodes')", {})
    assert_ends_at("nodes", {"test_loss": ends["filled"]["test_loss"]})


def test_a_sweep_continues_with_its_variable_renamed(here, cli):
    ends = copy("8fb1f4b/own_names", here)
    assert cli("resume=sweep", "rounds=3", "without.rounds=1").code == 0
    for job in ("sweep/0", "sweep/1"):
        assert_ends_at(job, ends[job])
    groups = build_report(read_all_runs([here / "sweep"])[0], ReportOptions()).groups
    assert [group.settings["own_sampling"] for group in groups] == ["0.5", "0.75"]


@pytest.mark.filterwarnings("ignore:.*was begun with fedlocal")
def test_a_call_continues_with_its_former_default_loss_stated(here):
    ends = copy("8fb1f4b/own_names", here)
    simulate = runpy.run_path("study.py", run_name="study")["simulate"]
    result = simulate(3, "streamed", loss=compute_squared_error)
    assert result.history[-1]["train_loss"] == pytest.approx(ends["streamed"]["train_loss"], 1e-10)


@pytest.mark.parametrize("name", stored_recipe_sweeps.SWEEPS)
def test_a_finished_job_stays_when_its_recipe_has_changed(here, cli, name):
    copy("409c62e/recipe_sweeps", here)
    stored_recipe_sweeps.write_inputs(here)
    before = (here / name / "0/summary.json").read_bytes()
    outcome = cli(f"resume={name}")
    assert outcome.code == 0 and "(finished before)" in outcome.out, outcome
    assert (here / name / "0/summary.json").read_bytes() == before
    groups = build_report(read_all_runs([here / name])[0], ReportOptions()).groups
    # The recipe of `decay` gives FedDyn the same settings as then.
    assert len(groups) == (1 if name == "decay" else 2)


def test_the_baselines_of_0_5_start_again_with_the_optimizer_of_their_sweep(here, cli):
    ends = json.loads(find_stored("409c62e/folders/ends.json").read_text())
    shutil.copytree(find_stored("409c62e/folders/baselines"), here / "baselines")
    assert cli("resume=baselines").code == 0
    assert_ends_at("baselines/0", ends["baselines/0"])
    finished = [load_origin(path.parent) for path in here.glob("baselines/*/summary.json")]
    assert len(finished) == 3 and all("inner=adam" in job.overrides for job in finished)


@pytest.mark.parametrize(
    "release",
    [
        pytest.param(name[:7], marks=[pytest.mark.slow] * (not name.startswith("8fb1f4b")))
        for name in list_stored("folders/baselines")
        if not name.startswith("409c62e")
    ],
)
def test_a_sweep_continues_in_its_baselines(here, cli, release):
    ends = json.loads(find_stored(f"{release}/folders/ends.json").read_text())
    shutil.copytree(find_stored(f"{release}/folders/baselines"), here / "baselines")
    assert cli("resume=baselines").code == 0
    for job in ("baselines/0", "baselines/1", "baselines/2"):
        assert_ends_at(job, ends[job])


# The jobs whose data function gives the same rows today.
SAME_ROWS = {"plain": [0], "seed_inside": [0], "streamed": [0]}


@pytest.mark.parametrize(
    ("release", "case"),
    [
        pytest.param(release, case, marks=[pytest.mark.slow] * (case != "plain"))
        for release in ("78d0e80", "f736fdd")
        for case in stored_splits.CASES
    ],
)
def test_a_job_continues_only_if_its_data_function_gives_the_same_rows(here, cli, release, case):
    losses = copy(f"{release}/splits", here)[case]
    outcome = cli(*stored_splits.prepare_sweep(case, here), "rounds=3", f"hydra.sweep.dir={case}")
    for job, loss in enumerate(losses):
        if job in SAME_ROWS.get(case, ()):
            assert_ends_at(f"{case}/{job}", {"test_loss": loss})
        else:
            assert f"{case}/{job}: {DATA}: the split that a data function drew" in outcome.err
            assert not (here / case / str(job) / "summary.json").exists()


def test_a_private_attempt_without_a_checkpoint_is_refused_if_a_rule_may_concern_it(here, cli):
    pytest.importorskip("dp_accounting")
    shutil.copytree(find_stored("78d0e80/folders/private/early"), here / "run")
    origin = json.loads((here / "run/origin.json").read_text())
    # As if it had used top-k, whose ties 0.7 has corrected.
    origin["overrides"].append("downlink=topk")
    origin["config"]["downlink"]["error_feedback"] = True
    origin["config"]["downlink"]["compressor"] = {
        "_target_": "fedlocal.slots.compress.TopK",
        "ratio": 0.01,
    }
    (here / "run/origin.json").write_text(json.dumps(origin | {"sha256": None}))
    refusal = cli("resume=run").err
    assert "cannot be checked for a superseded rule: in float64" in refusal
    assert "For a new run, add the epsilons of both runs" in refusal
