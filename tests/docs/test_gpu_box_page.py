"""The commands of the guide to a GPU box, on a few generated images and with a smaller ResNet."""

import re
import shlex

import numpy as np
import pytest

from fedlocal.settings.compose import compose
from tests.support.flower.stateful_code import read_summaries
from tests.support.paths import ROOT

PAGE = (ROOT / "docs/run/gpu-box.md").read_text()
TRIAL, SWEEP, REPORT, RANKS = re.findall(r"^    ((?:fedlocal|torchrun)(?:\\\n|.)*)", PAGE, re.M)
SMALL = {
    "dataset": "npz dataset.path=images.npz",
    "model": "resnet20_gn",
    "batch_size": "4",
    "steps": "2",
}
SMALL_JOB, SMALL_GRID = {"K": "2", "H": "2"}, {"K": "2,3", "H": "1,2"}


def shrink(command, sizes):
    """Return a command's words with small values, and without the download."""
    words = []
    for word in shlex.split(command.replace("\\\n", " ")):
        key = word.partition("=")[0]
        if key in SMALL | sizes:
            words += f"{key}={(SMALL | sizes)[key]}".split()
        elif not key.startswith("dataset."):
            words.append(word)
    return words


def list_settings(heading):
    """Return the settings that the table below a heading advises."""
    table = re.search(rf"# {heading}\n.*?\n(\|.*?)\n\n", PAGE, re.S)[1]
    return re.findall(r"`([\w./]+=[^`]+)`", table)


def write_images(folder):
    images = np.random.default_rng(0).integers(256, size=(80, 3, 16, 16), dtype=np.uint8)
    labels = np.arange(80) % 10
    arrays = {"x_train": images[:60], "y_train": labels[:60]}
    np.savez(folder / "images.npz", **arrays, x_test=images[60:], y_test=labels[60:])


@pytest.mark.extended
def test_the_commands_compose_at_their_full_size():
    for command in (TRIAL, SWEEP, RANKS):
        words = [one.split(",")[0] for one in command.split() if "=" in one and "hydra" not in one]
        assert compose(" ".join(words)).cfg.model._target_ == "fedlocal.models.resnet18_gn"
    for setting in list_settings("The engine on several GPUs")[1:]:
        assert compose(f"runtime=flower {setting}").cfg.runtime.send_sums


@pytest.mark.slow
@pytest.mark.integration
def test_the_engine_leads_to_the_table(run_as_user, tmp_path):
    write_images(tmp_path)
    run_as_user(shlex.join(shrink(TRIAL, SMALL_JOB)))
    run_as_user(shlex.join(shrink(SWEEP, SMALL_GRID)))
    run_as_user(REPORT)
    assert len(read_summaries(tmp_path / "box")) == 16
    lines = (tmp_path / "box.tex").read_text().splitlines()
    # Two methods with two K, in four columns.
    assert sum(len(re.findall(r"&[^&]*\d\.\d\d", line)) == 4 for line in lines) == 4


@pytest.mark.slow
@pytest.mark.integration
def test_the_other_ways_give_the_same_numbers(run_as_user, tmp_path):
    write_images(tmp_path)
    sweep = [one for one in shrink(SWEEP, SMALL_JOB) if not one.startswith(("runtime", "hydra"))]
    ways = [[], *([one] for one in list_settings("Choose how to run it") if "launcher" in one)]
    results = []
    for number, way in enumerate(ways):
        run_as_user(shlex.join([*sweep, *way, f"hydra.sweep.dir={number}"]))
        summaries = read_summaries(tmp_path / str(number))
        results.append([one[key] for one in summaries for key in ("uplink_bytes", "test_loss")])
    assert len(results) == 3 and len(results[0]) == 8
    assert results[1:] == [pytest.approx(results[0], rel=1e-3)] * 2
    run_as_user(shlex.join([*shrink(RANKS, SMALL_JOB), "hydra.run.dir=ranks/0"]))
    assert read_summaries(tmp_path / "ranks")[0]["round"] == 1


@pytest.mark.slow
def test_the_remedies_for_memory_work_together(cli, here):
    write_images(here)
    remedies = list_settings("When memory runs out")
    job = [one for one in shrink(TRIAL, SMALL_JOB)[1:] if one != "runtime=flower"]
    outcome = cli(*job, *remedies)
    assert len(remedies) == 6 and outcome.code == 0, outcome.err
