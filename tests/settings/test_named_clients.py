"""Data that name their clients decide the partition and K, or a warning says that they do not."""

import json
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from fedlocal.builders.run import build
from fedlocal.jobs.stored_settings import load_stored_settings
from fedlocal.settings.compose import build_run_metadata, compose
from tests.support.sweep_reports import no_sweep_report  # noqa: F401 - a fixture

pytestmark = pytest.mark.extended

SIZES = [90, 60, 30, 20]
NPZ = "dataset=npz dataset.path=sites.npz model=logistic rounds=1 H=1"
MIXED = "does not use the clients of sites.npz; to use them, set partition=natural and K=4"
OWN = """
import numpy as np
from fedlocal.data import Dataset

def data(n=3):
    rows = np.arange(40 * n)
    return Dataset("mine", rows[:, None] / 9, rows % 2, None, None, 2, client_ids=rows % 3)
"""


@pytest.fixture(autouse=True)
def sites(here):
    x, y = np.random.default_rng(0).normal(size=(200, 3)), np.arange(200) % 3
    np.savez("sites.npz", x_train=x, y_train=y, client_ids=np.repeat([*"abcd"], SIZES))
    np.savez("plain.npz", x_train=x, y_train=y)


def split_of(line: str) -> tuple[str, list[int]]:
    composed = compose(line)
    job = build(composed.cfg)
    return build_run_metadata(composed)["choices"]["partition"], [
        len(held) for held in job.partition
    ]


def experiment(text: str) -> str:
    Path("mine/experiment").mkdir(parents=True)
    Path("mine/experiment/e.yaml").write_text(f"# @package _global_\n{text}\n")
    return f"hydra.searchpath=[file://{Path('mine').absolute()}] experiment=e"


@pytest.mark.parametrize("given", ["", "K=4", "K=null", "partition=natural"])
def test_an_npz_keeps_its_clients(given, caplog):
    assert split_of(f"{NPZ} {given}") == ("natural", SIZES)
    assert "K=" not in caplog.text


@pytest.mark.parametrize(
    ("given", "scheme", "count", "warning"),
    [
        ("partition=iid", "iid", 4, MIXED),
        ("partition=dirichlet", "dirichlet", 4, MIXED),
        ("partition.alpha=1", "dirichlet", 4, MIXED),
        ("K=8", "dirichlet", 8, MIXED),
        ("K=2", "natural", 2, "K=2 merges the 4 clients of sites.npz; K=4 keeps them apart"),
    ],
)
def test_other_clients_come_with_a_warning(given, scheme, count, warning, caplog):
    found, sizes = split_of(f"{NPZ} {given}")
    assert (found, len(sizes)) == (scheme, count) and warning in caplog.text


@pytest.mark.parametrize(
    ("text", "scheme", "count"),
    [
        ("lr: 0.2", "natural", 4),
        ("K: 8", "dirichlet", 8),
        ("partition: {alpha: 0.1}", "dirichlet", 4),
        ("defaults:\n  - override /partition: dirichlet", "dirichlet", 4),
    ],
)
def test_an_experiment_that_repeats_a_default_gives_it(text, scheme, count):
    found, sizes = split_of(f"{NPZ} {experiment(text)}")
    assert (found, len(sizes)) == (scheme, count)


def test_data_without_clients_keep_the_defaults(caplog):
    found, sizes = split_of(f"{NPZ} dataset.path=plain.npz")
    assert (found, len(sizes), caplog.text) == ("dirichlet", 8, "")


def test_each_job_of_a_sweep_follows_its_data_and_warns(cli):
    done = cli("-m", *NPZ.split(), "dataset.path=sites.npz,plain.npz", "hydra.sweep.dir=a")
    found = [json.loads(Path(f"a/{job}/summary.json").read_text()) for job in (0, 1)]
    assert [(one["choices"]["partition"], one["config"]["K"]) for one in found] == [
        ("natural", 4),
        ("dirichlet", 8),
    ]
    assert done.code == 0 and MIXED not in done.out
    done = cli("-m", *NPZ.split(), "partition.alpha=0.5,1", "hydra.sweep.dir=b")
    assert done.code == 0 and done.out.count(MIXED) == 1


def test_a_run_resumes_with_the_clients_of_its_data(cli):
    assert cli(*NPZ.split(), "hydra.run.dir=run").code == 0
    done = cli("resume=run", "rounds=2")
    assert done.code == 0 and "4 clients by natural" in done.out and "keeps" not in done.out
    # Flower's processes compose the run again, with the settings that it keeps.
    composed = compose(NPZ)
    kept = load_stored_settings(composed, Path("run"))
    assert split_of(" ".join([NPZ, *kept])) == ("natural", SIZES)


def test_a_reference_to_the_partition_gives_it(summary):
    found = summary(*NPZ.split(), "name=a${partition.alpha}")
    assert (found["name"], found["choices"]["partition"]) == ("a0.1", "dirichlet")


@pytest.mark.parametrize(
    ("path", "added", "folder"),
    [
        pytest.param("sites.npz", "K=8,4", {"K": 4, "choices": "natural"}, marks=pytest.mark.slow),
        ("plain.npz", "K=4,8", {"K": 8, "choices": "dirichlet"}),
        ("sites.npz", "partition=dirichlet,natural", {"K": 4, "choices": "natural"}),
    ],
)
@pytest.mark.usefixtures("no_sweep_report")
def test_a_sweep_over_what_the_data_decided_finds_the_finished_run(cli, path, added, folder):
    sweep = "-m", *NPZ.split(), f"dataset.path={path}", "hydra.sweep.dir=a"
    assert cli(*sweep).code == 0
    done = cli(*sweep, added)
    assert done.code == 0 and "1 of 2 runs are in" in done.out + done.err, done
    assert done.out.count("(finished before)") == 1 and len([*Path("a").glob("*/origin.json")]) == 2
    found = json.loads(Path("a/0/summary.json").read_text())
    assert {"K": found["config"]["K"], "choices": found["choices"]["partition"]} == folder


def test_a_folder_of_images_keeps_its_clients():
    for index in range(24):
        folder = Path("images", "abc"[index % 3], "xy"[index % 2])
        folder.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (4, 4), (index, 0, 0)).save(folder / f"{index}.png")
    line = "dataset=imagefolder dataset.path=images dataset.clients=true dataset.test_fraction=0"
    assert split_of(f"{line} dataset.size=4 model=logistic") == ("natural", [8, 8, 8])


def test_a_folder_of_token_files_keeps_its_clients_and_a_single_file_has_eight():
    Path("tokens").mkdir()
    for name in "abc":
        (np.arange(201) % 7).astype("<u2").tofile(f"tokens/{name}.bin")
    line = "dataset=tokens dataset.context=4 dataset.test_fraction=0 model.layers=1 model.width=8"
    assert split_of(f"{line} dataset.path=tokens") == ("natural", [50, 50, 50])
    assert len(split_of(f"{line} dataset.path=tokens/a.bin")[1]) == 8


def test_a_client_column_in_an_experiment_counts():
    rows = "".join(f"{k % 7},{'ab'[k % 2]},{k % 3}\n" for k in range(60))
    Path("t.csv").write_text(f"size,ward,label\n{rows}")
    given = experiment("dataset: {client: ward, test_fraction: 0}")
    assert split_of(f"dataset=csv dataset.path=t.csv {given}") == ("natural", [30, 30])


def test_a_users_dataset_keeps_its_clients_and_a_k_that_it_depends_on(here, monkeypatch):
    Path("sited.py").write_text(OWN)
    monkeypatch.syspath_prepend(here)
    line = "dataset=own dataset._target_=sited.data model=logistic"
    assert split_of(line) == ("natural", [40, 40, 40])
    assert len(split_of(line + " +dataset.n=${K}")[1]) == 8
