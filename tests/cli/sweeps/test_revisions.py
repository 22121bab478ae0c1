"""However a study is revised, its tables equal those of its plan in an empty folder.

The replay gets only what the commands have asked for, and no folder of a job. The values that the
plan must hold are followed here, without any code of the product.
"""

import csv
import json
import os
import shutil
import sys
from itertools import count, product
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    precondition,
    rule,
    run_state_machine_as_test,
)

from fedlocal.cli.sweeps.matching import JobMatcher
from fedlocal.jobs import run as job_run
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("no_drawing")]

SHARED = "dataset=npz dataset.path=data.npz model=logistic partition=iid K=2 H=2 runtime=loop"
# Each key with its default, which a first command may leave unstated, and further values.
VALUES = {
    "strategy": ["local_sgd", "revised.ours"],
    "lr": ["0.1", "0.003", "1.0"],
    "seed": ["0", "1"],
    "rounds": ["2", "3", "6"],
    "strategy.gain": ["1", "0.1"],
}
METHOD = """
from strategies import vrl_sgd

def ours(lr, period, gain=1):
    return vrl_sgd(lr=lr * gain * {factor}, period=period)
"""
# Columns that depend on the machine, or on the numbers of the folders.
UNSTABLE = ("wall_seconds", "run", "runs")


def read_table(path):
    if not path.exists():
        return None
    with path.open(encoding="utf-8", newline="") as file:
        rows = [*csv.DictReader(file)]
    stable = ({k: v for k, v in row.items() if not k.startswith(UNSTABLE)} for row in rows)
    return sorted(sorted(row.items()) for row in stable)


class Study(RuleBasedStateMachine):
    projects = count()

    def __init__(self, cli, place, data):
        super().__init__()
        self.cli, self.place, self.path = cli, place, [*sys.path]
        self.enter(place / str(next(self.projects)))
        shutil.copy(data, "data.npz")
        self.factors = count(1)
        self.write_method()
        self.asked, self.is_tuned = {}, False

    def enter(self, root):
        root.mkdir(exist_ok=True)
        os.chdir(root)

    def write_method(self):
        Path("revised.py").write_text(METHOD.format(factor=1 / next(self.factors)))

    def run(self, *arguments, stops_after=None):
        """Run a command as a new process would; it may be interrupted in one of its jobs."""
        sys.modules.pop("revised", None)
        sys.path[:] = self.path
        jobs, drive = count(), job_run.drive_run

        def drive_or_stop(*given, **options):
            if next(jobs) == stops_after:
                options["pending_signals"] = [2]
            return drive(*given, **options)

        with patch.object(job_run, "drive_run", drive_or_stop):
            outcome = self.cli(*arguments)
        assert outcome.code in ((0,) if stops_after is None else (0, 130)), outcome

    interruptions = st.sampled_from([None, None, 0, 1, 3])

    @initialize(data=st.data(), tunes=st.booleans(), stop=interruptions, every=st.booleans())
    def begin(self, data, tunes, stop, every):
        self.asked = {key: {values[0]} for key, values in VALUES.items()}
        given = [*SHARED.split(), *["evaluate.every=2"] * every, "hydra.sweep.dir=s"]
        for key in ("strategy", "lr", "rounds"):
            size = 2 if tunes and key == "lr" else 1
            values = data.draw(st.permutations(VALUES[key]))[:size]
            if values != VALUES[key][:1] or key == "rounds":
                self.asked[key] = {*values}
                given.append(f"{key}={','.join(values)}")
        self.is_tuned = tunes
        self.run("-m", *given, *["tune=lr", "tune_seeds=1"] * tunes, stops_after=stop)

    def list_keys(self):
        has_gain = "revised.ours" in self.asked["strategy"]
        return [key for key in VALUES if key != "strategy.gain" or has_gain]

    @rule(data=st.data(), stop=interruptions)
    def add_a_value(self, data, stop):
        key = data.draw(st.sampled_from(self.list_keys()))
        self.asked[key].add(value := data.draw(st.sampled_from(VALUES[key])))
        self.run("resume=s", f"{key}={value}", stops_after=stop)

    @rule(value=st.sampled_from(VALUES["rounds"]), stop=interruptions)
    def add_a_length(self, value, stop):
        self.asked["rounds"].add(value)
        self.run("resume=s", f"rounds={value}", stops_after=stop)

    @precondition(lambda self: any(len(values) > 1 for values in self.asked.values()))
    @rule(data=st.data())
    def remove_a_value(self, data):
        key = data.draw(st.sampled_from([key for key, one in self.asked.items() if len(one) > 1]))
        self.asked[key].remove(value := data.draw(st.sampled_from(sorted(self.asked[key]))))
        if value == "revised.ours":
            self.asked["strategy.gain"] = {"1"}
        self.run("resume=s", f"without.{key}={value}")

    @precondition(lambda self: not self.is_tuned and len(self.asked["lr"]) > 1)
    @rule(stop=interruptions)
    def tune(self, stop):
        self.is_tuned = True
        self.run("resume=s", "tune=lr", "tune_seeds=1", stops_after=stop)

    @rule(target_value=st.sampled_from([0.55, 0.7]))
    def add_a_target(self, target_value):
        self.run("resume=s", f"goal.target={target_value}")

    @precondition(lambda self: "revised.ours" in self.asked["strategy"])
    @rule(stop=interruptions)
    def edit_and_rerun(self, stop):
        self.write_method()
        self.run("resume=s", "checkpoint.rerun_stale=true", stops_after=stop)

    @rule()
    def copy_the_project(self):
        original = Path.cwd()
        shutil.copytree(original, copy := self.place / str(next(self.projects)))
        # The copy must not read these.
        (original / "data.npz").write_text("other data")
        (original / "revised.py").write_text("raise RuntimeError")
        self.enter(copy)

    def teardown(self):
        try:
            if self.asked and sys.exception() is None:
                self.compare_with_replay()
        finally:
            os.chdir(self.place)
            for folder in self.place.glob("[0-9]*"):
                shutil.rmtree(folder)

    def compare_with_replay(self):
        self.run("resume=s")
        plan = json.loads(Path("s/plan.json").read_text())
        Path("fresh").mkdir()
        Path("fresh/plan.json").write_text(json.dumps(plan | {"jobs": {}, "cells": []}))
        self.run("resume=fresh")
        for name in ("groups", "target", "chosen_values"):
            tables = [read_table(Path(one, f"{name}.csv")) for one in ("s", "fresh")]
            assert tables[0] == tables[1], name
        runs, fresh = (self.read_runs(one) for one in ("s", "fresh"))
        assert runs == fresh
        # A tuned sweep shows one of the rates.
        keys = [key for key in VALUES if not (self.is_tuned and key == "lr")]
        jobs = (dict(zip(keys, job, strict=True)) for job in product(*map(self.asked.get, keys)))
        expected = {
            tuple(
                job[key] if "revised" in job["strategy"] or "." not in key else "1" for key in keys
            )
            for job in jobs
        }
        assert sorted(tuple(run[key] for key in keys) for run in runs) == sorted(expected)

    @staticmethod
    def read_runs(folder):
        """Return the settings, the weights and the evaluated rounds of the reported runs."""
        runs = []
        with Path(folder, "summary.csv").open(encoding="utf-8", newline="") as file:
            for row in csv.DictReader(file):
                summary = json.loads(Path(folder, row["run"], "summary.json").read_text())
                with Path(folder, row["run"], "metrics.csv").open(newline="") as metrics:
                    losses = [one["test_loss"] for one in csv.DictReader(metrics)]
                config = summary["config"]
                runs.append(
                    {
                        "strategy": summary["choices"]["strategy"],
                        "lr": str(config["lr"]),
                        "seed": str(config["seed"]),
                        "rounds": str(summary["round"]),
                        "strategy.gain": str(config["strategy"].get("gain", 1)),
                        "weights": summary["params_sha256"],
                        "losses": losses,
                    }
                )
        return sorted(runs, key=str)


@pytest.fixture
def revise(cli, here, monkeypatch):
    """Return a function that runs a number of random sequences of revisions."""
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    x = np.random.default_rng(0).normal(size=(260, 3)).astype("float32")
    y = (x @ [1, 0.5, -0.3] > 0).astype(int)
    np.savez(here / "data.npz", x_train=x[:200], y_train=y[:200], x_test=x[200:], y_test=y[200:])

    def run(sequences, first_seed):
        options = settings(
            max_examples=sequences,
            stateful_step_count=5,
            deadline=None,
            database=None,
            phases=[Phase.generate],
            suppress_health_check=[*HealthCheck],
        )
        machine = seed(first_seed)(lambda: Study(cli, here, here / "data.npz"))
        run_state_machine_as_test(machine, settings=options)

    return run


def test_a_revised_study_equals_its_plan_in_an_empty_folder(revise):
    revise(6, 0)


@pytest.mark.slow
@pytest.mark.parametrize("first_seed", range(20))
def test_many_revised_studies_equal_their_plans(revise, first_seed):
    revise(25, first_seed)


def test_it_fails_if_a_longer_run_serves_a_shorter_job(revise, monkeypatch):
    list_changes = JobMatcher.list_changes

    def ignore_longer_runs(self, job, number, is_typed):
        rounds = int(next(one for one in job if one.startswith("rounds=")).partition("=")[2])
        is_longer = number in self.runs and self.runs[number].final["rounds"] > rounds
        changes = list_changes(self, job, number, is_typed)
        return [key for key in changes if not (is_longer and key == "rounds")]

    monkeypatch.setattr(JobMatcher, "list_changes", ignore_longer_runs)
    with pytest.raises(AssertionError):
        revise(25, 0)
