"""`dataset.stream` and `dataset.workers` on the command line and on Flower."""

import json
import os
import signal
import sys
import time
from multiprocessing import get_context

import psutil
import pytest
from safetensors.torch import load_file

from fedlocal import read_rows
from tests.support.data.streamed_sets import write_images
from tests.support.flower.saved_models import (
    are_equal,
    run_flower,
)
from tests.support.runs import MEASURED

pytestmark = pytest.mark.extended

RUN = "K=3 H=2 rounds=2 batch_size=4 model=mlp model.hidden=[4] lr=0.01".split()
FOLDER = ["dataset=imagefolder", "dataset.path=images", "dataset.size=6", *RUN]
OWN = ["dataset=own", *RUN]
STREAM = ["dataset.stream=true", "dataset.workers=1"]
MINE = """
from torchvision import datasets, transforms as T
import fedlocal

def load():
    crop = T.Compose([T.RandomResizedCrop(6), T.RandomHorizontalFlip(), T.ToTensor()])
    return datasets.ImageFolder("images", crop)

def with_keys(stream="no", workers=4):
    print("got", stream, workers)
    data = load()
    return data, data

class Mine(fedlocal.Method):
    pass
"""


@pytest.fixture(autouse=True)
def files(here):
    write_images(here / "images")
    (here / "mine.py").write_text(MINE)


def read_metrics(folder):
    return [{key: row[key] for key in row.keys() - {*MEASURED}} for row in read_rows(folder)]


@pytest.mark.parametrize(
    "more",
    [
        pytest.param(
            "dataset.normalize=standard dtype=float64 dataset.limit=20 partition=iid",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            "dataset.folds=3 dataset.fold=1 dataset.validation_fraction=0.2 evaluate.clients=true",
            marks=pytest.mark.slow,
        ),
        "strategy=mine.Mine dataset.validation_fraction=0.3 dataset.public_examples=2",
        "dataset.normalize=standard dtype=float64 dataset.limit=20 partition=iid dataset.folds=3"
        " dataset.fold=1 dataset.validation_fraction=0.2 evaluate.clients=true"
        " accept=[seen_examples]",
    ],
)
def test_a_streamed_folder_gives_the_loaded_run(summary, here, more):
    loaded = summary(*FOLDER, *more.split(), name="loaded")
    assert summary(*FOLDER, *more.split(), *STREAM)["params_sha256"] == loaded["params_sha256"]
    assert read_metrics(here / "run") == read_metrics(here / "loaded")


def test_wordnet_folders(summary, here):
    for part in ("train", "val"):
        write_images(here / "net" / part, count=4)
    run = "dataset=imagenet", "dataset.root=net", "dataset.size=6", "partition=iid", *RUN
    assert summary(*run, *STREAM)["params_sha256"] == summary(*run)["params_sha256"]


def test_a_users_dataset_resumes_with_other_workers(cli, summary, here):
    run = *OWN, "dataset._target_=mine.load", "dataset.stream=true"
    whole = summary(*run, "rounds=4", name="whole")
    summary(*run, "dataset.workers=2")
    assert cli("resume=run", "rounds=4", "dataset.workers=0").code == 0
    resumed = json.loads((here / "run/summary.json").read_text())
    assert resumed["params_sha256"] == whole["params_sha256"]
    assert "would change the resumed run" in cli("resume=run", "dataset.stream=false").refused


@pytest.mark.parametrize(
    "run",
    [FOLDER, [*OWN, "dataset._target_=mine.load", "strategy=mine.Mine"]],
    ids=["folder", "own"],
)
def test_a_resume_accepts_a_replaced_file_if_asked_and_never_a_removed_one(cli, summary, here, run):
    summary(*run, "dataset.stream=true")
    write_images(here / "larger", size=(40, 40))
    (here / "larger/cat/2.jpg").replace(here / "images/cat/2.jpg")
    assert "checkpoint.strict=false accepts replaced files" in cli("resume=run", "rounds=4").refused
    outcome = cli("resume=run", "rounds=4", "checkpoint.strict=false")
    assert outcome.code == 0 and "is resumed with changed inputs" in outcome.out + outcome.err
    (here / "images/cat/2.jpg").unlink()
    assert (
        "no added or removed ones" in cli("resume=run", "rounds=6", "checkpoint.strict=false").err
    )


def test_a_report_averages_runs_with_different_workers(cli, here):
    jobs = "dataset.stream=true", "seed=0,1", "dataset.workers=${seed}", "hydra.sweep.dir=sweep"
    assert cli("-m", "hydra/launcher=stacked", *FOLDER, *jobs).code == 0
    assert "stacked" not in json.loads((here / "sweep/0/summary.json").read_text())["executor"]
    assert "±" in (here / "sweep/groups.md").read_text()


def test_a_loader_that_declares_the_keys_keeps_them(cli, here):
    run = *OWN, "dataset._target_=mine.with_keys", "hydra.run.dir=run"
    outcome = cli(*run, "+dataset.stream=true", "+dataset.workers=7")
    assert "got True 7" in outcome.out and "no effect" not in outcome.out + outcome.err
    assert "dataset.workers" not in json.loads((here / "run/summary.json").read_text())["used"]


def test_settings_without_effect_and_invalid_ones(cli):
    outcome = cli(*RUN, "dataset.stream=true")
    assert "dataset.stream has no effect on digits" in outcome.out + outcome.err
    outcome = cli(*FOLDER, "dataset.workers=2")
    assert "dataset.workers has no effect without dataset.stream=true" in outcome.out + outcome.err
    assert "did you mean workers?" in cli(*RUN, "dataset.num_workers=2").refused
    assert "dataset.stream must be true or false" in cli(*RUN, "dataset.stream=3").refused
    assert (
        "workers must be a whole number >= 0" in cli(*FOLDER, STREAM[0], "dataset.workers=-1").err
    )


def test_a_damaged_file_is_named_when_it_is_read(cli, here):
    write_images(here / "many", count=40)
    (here / "many/cat/1.jpg").write_bytes(b"no image")
    outcome = cli(*FOLDER, *STREAM, "dataset.path=many", "dataset.test_fraction=0")
    assert outcome.code == 2 and "cat/1.jpg" in outcome.err and "Traceback" not in outcome.err


def test_a_truncated_file_of_a_users_image_folder_is_named(cli, here):
    file = here / "images/dog/1.jpg"
    file.write_bytes(file.read_bytes()[:-30])
    outcome = cli(*OWN, "dataset._target_=mine.load", *STREAM)
    assert outcome.code == 2 and "cannot read images/dog/1.jpg: image file is trunc" in outcome.err


def test_images_that_will_not_fit_name_the_key(cli):
    assert "dataset.stream=true" in cli(*FOLDER, "dataset.size=100000").refused


def test_flower_gives_the_simulation(summary, here, monkeypatch):
    monkeypatch.syspath_prepend(here)
    run = *OWN, "dataset._target_=mine.load", "runtime=loop", *STREAM
    summary(*run)
    assert are_equal(run_flower(here / "flower", run, [{}] * 2), load_file("run/model.safetensors"))


def test_sites_stream_their_own_folders(here):
    sites = [{"data": str(write_images(here / f"site{k}", 2 + k, seed=k))} for k in range(2)]
    run = "dataset=on_nodes dataset.input_shape=[3,12,10] dataset.num_classes=3".split()
    run += [*RUN, "K=2", "dataset.test=images", "evaluate.clients=true"]
    streamed = run_flower(here / "streamed", [*run, *STREAM], sites)
    assert are_equal(streamed, run_flower(here / "loaded", run, sites))
    assert read_metrics(here / "streamed") == read_metrics(here / "loaded")


@pytest.mark.integration
def test_a_signal_to_all_processes_ends_the_run_after_its_round(cli, here, request):
    endless = *FOLDER, *STREAM, "rounds=100000", "hydra.run.dir=run"
    run = get_context("fork").Process(target=lambda: sys.exit(cli(*endless).code))
    run.start()
    request.addfinalizer(run.kill)
    while not (here / "run/metrics.csv").exists():
        assert run.is_alive()
        time.sleep(0.1)
    workers = psutil.Process(run.pid).children()
    for pid in (*(one.pid for one in workers), run.pid):
        os.kill(pid, signal.SIGTERM)
    run.join(60)
    assert workers and run.exitcode == 128 + signal.SIGTERM
    assert any((here / "run/checkpoint").iterdir()) and not psutil.wait_procs(workers, 10)[1]
