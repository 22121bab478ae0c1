"""A run folder that has changed since its run is refused by reports."""

import json
import subprocess

import pytest

from fedlocal import read_runs

pytestmark = pytest.mark.extended


@pytest.fixture
def folder(cli, here):
    assert cli("dataset=quadratic", "rounds=2", "hydra.run.dir=run").code == 0
    return here / "run"


def test_a_changed_digit_is_refused(folder):
    (run,) = read_runs([folder])
    assert len(run.history) == 2
    path = folder / "metrics.csv"
    text = path.read_text()
    path.write_text(text[:-2] + ("1" if text[-2] != "1" else "2") + "\n")
    with pytest.raises(ValueError, match=r"metrics\.csv has changed since its run wrote it"):
        read_runs([folder])
    (folder / "SHA256SUMS").unlink()
    assert len(read_runs([folder])) == 1


def test_a_changed_summary_is_refused(folder):
    path = folder / "summary.json"
    summary = json.loads(path.read_text())
    path.write_text(json.dumps(summary | {"train_loss": 0.0}))
    with pytest.raises(ValueError, match=r"summary\.json has changed since its run wrote it"):
        read_runs([folder])


def test_sha256sum_reads_the_file(folder):
    done = subprocess.run(["sha256sum", "-c", "SHA256SUMS"], cwd=folder, capture_output=True)
    assert done.returncode == 0 and b"metrics.csv: OK" in done.stdout
