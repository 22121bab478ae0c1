"""The benchmarks of a GPU box report the right ratios, and run on the mock driver."""

import json
import os
import subprocess
import sys

import pytest

from benchmarks.gpu_box.rounds import ENGINE, format_table, summarize_rounds
from tests.support.host_cuda.build import build_driver
from tests.support.paths import ROOT


def run_benchmark(name, *options, **environment):
    command = [sys.executable, "-m", f"benchmarks.gpu_box.{name}", "--tiny", *options]
    output = subprocess.run(
        command, cwd=ROOT, env=os.environ | environment, text=True, stdout=subprocess.PIPE
    ).stdout
    return [json.loads(line) for line in output.splitlines() if line.startswith("{")], output


def test_a_checked_round_counts_as_in_a_long_run():
    seconds = [9, 9, 0.1, 0.42, 0.1]
    assert summarize_rounds(seconds, True) == {"ms": 110, "usual_ms": 100, "checked_ms": 420}
    assert summarize_rounds(seconds, False) == {"ms": 100, "usual_ms": 100}


def test_the_ratio_is_to_the_fastest_peer_of_the_part():
    times = {("cnn", ENGINE): 10, ("cnn", "two"): 50, ("cnn", "five"): 40, ("big", "two"): 1}
    results = {key: {"ms": ms} for key, ms in times.items()}
    table = format_table(results | {("big", ENGINE): {"failed": "out of time"}})
    assert "| cnn | 10 | five | 40 | 0.25 |" in table and "| big | failed | two | 1 |  |" in table


@pytest.mark.slow
@pytest.mark.parametrize("name", ["rounds", "sweep"])
def test_a_spent_budget_still_prints_the_table(name):
    lines, output = run_benchmark(name, "cnn", "--budget", "0")
    assert [one["failed"] for one in lines] == ["out of time"] * 4 and "| cnn | failed |" in output


@pytest.mark.slow
def test_rounds_on_the_mock_driver(tmp_path):
    options = "cnn", "--workers", "2", "--rounds", "3", "--program", "recorded"
    (ours, plain), output = run_benchmark("rounds", *options, **build_driver(tmp_path))
    assert f"| {ours['ms'] / plain['ms']:.2f} |" in output and "Host GPU" in output


@pytest.mark.slow
def test_the_ways_of_a_sweep_on_the_mock_driver(tmp_path):
    lines, _ = run_benchmark("sweep", "cnn", **build_driver(tmp_path))
    assert [one["way"] for one in lines] == ["in_turn", "parallel", "stacked", "engine"]
    assert all(one["seconds"] > max(one["jobs_s"]) and len(one["jobs_s"]) == 8 for one in lines)
