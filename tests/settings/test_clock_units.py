"""A link with units is the same setting as its plain numbers."""

import csv

import pytest

from fedlocal.report.command import main as report
from fedlocal.settings.compose import compose

pytestmark = pytest.mark.extended

SMALL = ("dataset=quadratic", "K=2", "H=1", "rounds=2")


@pytest.mark.parametrize(
    ("given", "key", "expected"),
    [
        ("clock.bandwidth_bytes=20Mbit", "bandwidth_bytes", 2.5e6),
        ("clock.bandwidth_bytes=20e6", "bandwidth_bytes", 20e6),
        ("clock.latency_seconds=9ms", "latency_seconds", 0.009),
        ("clock=pareto clock.seconds_per_step=[5ms,0.1,1s]", "seconds_per_step", [0.005, 0.1, 1]),
        ("clock=regions clock.region_bandwidth_bytes=1.5MB/s", "region_bandwidth_bytes", 1.5e6),
        ("clock=fitted clock.bandwidth_bytes=1Gbit", "bandwidth_bytes", 1.25e8),
        ("+link=50us clock.seconds_per_example=${link}", "seconds_per_example", 5e-5),
        ("clock._target_=mine.Clock clock.latency_seconds=9ms", "latency_seconds", "9ms"),
    ],
)
def test_units_become_numbers(given, key, expected):
    assert compose(given).cfg.clock[key] == expected


def test_an_unknown_unit_is_refused_with_the_known_ones(cli):
    message = cli(*SMALL, "clock.bandwidth_bytes=20Mbps").refused
    assert "clock.bandwidth_bytes: '20Mbps' is not a bandwidth" in message and "Mbit" in message


@pytest.mark.parametrize("number", ["2.5e6", "2500000"])
def test_a_run_continues_under_the_other_spelling(cli, here, number):
    assert cli(*SMALL, f"clock.bandwidth_bytes={number}", "hydra.run.dir=run").code == 0
    assert "finished before" in cli(*SMALL, "clock.bandwidth_bytes=20Mbit", "hydra.run.dir=run").out
    assert cli("resume=run", "rounds=3", "clock.bandwidth_bytes=20Mbit").code == 0


@pytest.mark.parametrize("number", ["2.5e6", "2500000"])
def test_a_sweep_reuses_and_averages_the_runs_of_both_spellings(cli, here, number):
    sweep = "-m", *SMALL, "hydra.sweep.dir=sweep"
    assert cli(*sweep, "clock.bandwidth_bytes=1Mbit,20Mbit", "seed=0").code == 0
    assert cli(*sweep, f"clock.bandwidth_bytes={number}", "seed=0,1").code == 0
    report(["sweep", "--only", "clock.bandwidth_bytes=20Mbit", "--out", "o"])
    (group,) = csv.DictReader((here / "o/groups.csv").read_text().splitlines())
    assert (group["clock.bandwidth_bytes"], group["seeds"]) == ("2500000", "0 1")
