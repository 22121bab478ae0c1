"""A table names the swept keys whose values gave identical weights."""

from itertools import product

import pytest

from fedlocal import read_runs
from fedlocal.report.report import ReportOptions, build_report
from tests.support.report.folders import amended, run_folder

pytestmark = pytest.mark.extended


def read_notes(folder):
    return build_report(read_runs([folder]), ReportOptions()).run_table_notes


@pytest.mark.parametrize(
    ("digests", "expected"),
    [
        ("aaabbb", "partition.classes=1, 2, 3"),
        ("aabccd", "partition.classes=1, 2"),
        ("aaabcd", "partition.classes=1, 2, 3 with K=3"),
        ("aaaaaa", "K=3, 10; partition.classes=1, 2, 3"),
        ("abcdef", ""),
    ],
)
def test_one_note_names_the_values_with_identical_weights(tmp_path, digests, expected):
    for at, (clients, classes) in enumerate(product((3, 10), (1, 2, 3))):
        run = run_folder(tmp_path / str(at), f"K={clients}", f"partition.classes={classes}")
        amended(run, params_sha256=digests[at])
    notes = [f"The final weights are identical for {expected}."] if expected else []
    assert read_notes(tmp_path) == notes


@pytest.mark.parametrize(
    ("key", "entries"),
    [
        ("clock.spread", [{}, {}]),
        ("lr", [{"divergence": "not finite"}] * 2),
        ("strategy.pull", [{"client_accuracy_mean": 0.5}, {"client_accuracy_mean": 0.6}]),
    ],
)
def test_clocks_diverged_runs_and_personalized_models_get_no_note(tmp_path, key, entries):
    for at, own in enumerate(entries):
        amended(run_folder(tmp_path / str(at), f"{key}={at}"), params_sha256="a", **own)
    assert "identical" not in str(read_notes(tmp_path))
