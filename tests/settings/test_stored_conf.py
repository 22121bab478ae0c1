"""A sweep composes its jobs from the conf/ that it began with."""

import json
import shlex
import shutil
from pathlib import Path

import pytest

from fedlocal.flower import FlowerEngine
from fedlocal.jobs.job_names import format_job_log_label
from fedlocal.migrations import FORMAT
from fedlocal.settings.compose import compose
from fedlocal.settings.option_files import save_config_snapshot
from tests.support.sweep_reports import no_sweep_report  # noqa: F401 - a fixture

pytestmark = pytest.mark.extended

SMALL = "-m model=logistic K=2 rounds=1 hydra.sweep.dir=s".split()
RECIPE = """# @package _global_
defaults: [override /rate: exponential]
per_strategy: {local_sgd: {H: 3}}
hydra: {sweeper: {params: {seed: "4,5"}}}
"""
COPY = Path("s/stored_conf.json")


@pytest.fixture
def earlier(here):
    """Store a conf/ with other defaults, another recipe, and without two of today's keys."""
    COPY.parent.mkdir()
    save_config_snapshot(COPY)
    content = json.loads(COPY.read_text())
    texts = content["files"]
    for old, new in {
        "\nlr: 0.1": "\nlr: 0.25",
        "- partition: dirichlet": "- partition: iid",
        "- guard: stop": "",
        "\nname: null": "",
        f"format: {FORMAT}": "format: 1",
    }.items():
        assert old in texts["config.yaml"]
        texts["config.yaml"] = texts["config.yaml"].replace(old, new)
    texts["experiment/gossip.yaml"] = RECIPE
    del texts["model/logistic.yaml"]
    COPY.write_text(json.dumps(content))
    return content


def read_config(folder):
    return json.loads(Path(folder, "summary.json").read_text())["config"]


def check_earlier(config):
    assert (config["lr"], config["H"], config["partition"]["_target_"]) == (
        0.25,
        3,
        "partitions.iid",
    )
    assert "factor" in config["rate"] and config["guard"]


JOBLIB = "hydra/launcher=joblib hydra.launcher.n_jobs=2"


@pytest.mark.parametrize(
    ("plugins", "seeds"),
    [
        pytest.param("hydra/launcher=local", [4, 5], marks=pytest.mark.slow),
        ("hydra/launcher=stacked", [4, 5]),
        ("hydra/launcher=basic hydra/sweeper=basic", [4, 5]),
        # Each worker that gets a job imports torch.
        pytest.param(f"{JOBLIB} seed=4", [4], marks=pytest.mark.integration),
        pytest.param(JOBLIB, [4, 5], marks=[pytest.mark.integration, pytest.mark.slow]),
    ],
)
def test_jobs_and_grid_follow_the_stored_files(earlier, cli, request, plugins, seeds):
    # joblib replaces the state of Hydra, and leaves workers behind.
    run = request.getfixturevalue("run_script") if "joblib" in plugins else cli
    done = run(*SMALL, "experiment=gossip", *plugins.split())
    assert done.code == 0, done
    configs = [*map(read_config, sorted(Path("s").glob("[0-9]*")))]
    assert [config["seed"] for config in configs] == seeds
    for config in configs:
        check_earlier(config)


def test_a_moved_sweep_and_one_of_its_jobs_resume(earlier, cli):
    assert cli(*SMALL, "experiment=gossip", "checkpoint.keep=true").code == 0
    shutil.rmtree("s/1")
    Path("s").rename(moved := "it's moved, too")
    for folder in (f"{moved}/0", moved):
        done = cli(f"resume={folder}", "rounds=2")
        assert done.code == 0 and " keeps " not in done.out, done
    check_earlier(read_config(f"{moved}/1"))


@pytest.mark.usefixtures("no_sweep_report")
def test_a_sweep_resumes_when_its_recipe_is_no_longer_installed(earlier, cli):
    assert cli(*SMALL, "experiment=gossip").code == 0
    for name in ("0", "1"):
        shutil.rmtree(f"s/{name}")
    for path in (COPY, Path("s/plan.json")):
        text = path.read_text().replace("experiment/gossip", "experiment/gone")
        text = text.replace("experiment=gossip", "experiment=gone")
        path.write_text(text if path == COPY else text.replace('"gossip"', '"gone"'))
    done = cli("resume=s")
    assert done.code == 0, done
    check_earlier(read_config("s/1"))


def test_flower_gets_overrides_that_compose_the_same_job(earlier, cli, monkeypatch):
    configs, names = [], []

    def record(self, job, folder, about, sweep, signals):
        configs.append(compose(shlex.join(about["overrides"])).cfg)
        names.append(format_job_log_label(folder, about, sweep))
        raise KeyboardInterrupt

    monkeypatch.setattr(FlowerEngine, "run_job", record)
    cli(*SMALL, "experiment=gossip", "runtime=flower")
    check_earlier(configs[0])
    assert names == ["seed=4"]


def test_only_changed_files_that_a_job_uses_are_named(earlier, caplog):
    earlier["files"]["model/mlp.yaml"] += "# Another comment\n"
    COPY.write_text(json.dumps(earlier))
    compose(f"+hydra.stored_conf={COPY.absolute()}")
    (warning,) = caplog.messages
    assert warning.startswith("conf/config.yaml has changed since the sweep in")


@pytest.mark.parametrize(("text", "words"), [("{", "delete it"), ('{"format": 99}', "update")])
@pytest.mark.usefixtures("no_sweep_report")
def test_an_unreadable_copy_stops_the_sweep(cli, text, words):
    assert cli(*SMALL).code == 0 and COPY.is_file()
    COPY.write_text(text)
    assert words in cli("resume=s").refused


def test_a_sweep_without_its_copy_names_the_settings_that_have_changed(earlier, cli):
    assert cli(*SMALL, "partition=iid", "seed=0,1").code == 0
    COPY.unlink()
    done = cli("resume=s")
    assert done.code == 0 and "2 of 2 runs are in" in done.out and "keeps lr=0.25" in done.out


def test_a_longer_sweep_gets_no_warning_of_changes(cli, caplog):
    assert cli(*SMALL, "rate=cosine", "checkpoint.keep=true").code == 0
    done = cli("resume=s", "rounds=2")
    assert done.code == 0 and "has changed" not in done.out + done.err + caplog.text
