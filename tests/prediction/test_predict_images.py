"""`fedlocal.predict` gives image files the inputs that the run gave them."""

import shutil

import numpy as np
import pytest
from PIL import Image

import fedlocal
from tests.support.flower.fixtures import lab  # noqa: F401 - a fixture
from tests.support.flower.site_files import give_images, read_scores

pytestmark = pytest.mark.extended

RUN = "partition=iid K=2 H=2 rounds=2 batch_size=2 lr=0.01".split()
FOLDER = "dataset=imagefolder dataset.path=images dataset.background=[9,99,199]".split()


def compute_loss(answers, labels):
    return -np.mean(
        [np.log(answers[f"probability of {y}"].iloc[at]) for at, y in enumerate(labels)]
    )


@pytest.fixture
def images(here):
    rng = np.random.default_rng(0)
    for folder in (f"{part}/{name}" for part in ("train", "test") for name in ("cat", "dog")):
        (here / "images" / folder).mkdir(parents=True)
        for at, name in enumerate(("a.png", "b.PNG", ".hidden.png")):
            pixels = rng.integers(256, size=(9 + at, 14, 4), dtype=np.uint8)
            Image.fromarray(pixels).save(here / "images" / folder / name)


@pytest.mark.parametrize(
    "line",
    [
        "model=mlp dataset.size=6 dataset.normalize=standard",
        "model=mlp dataset.size=6 dataset.stream=true loss=bce strategy=fedlocal.Method",
        "model=timm model.name=test_resnet dataset.size=20 model.image_size=64",
    ],
)
def test_the_test_files_get_the_loss_of_the_run(summary, here, images, line):
    loss = summary(*FOLDER, *RUN, *line.split())["test_loss"]
    answers = fedlocal.predict("run", "images/test")
    assert compute_loss(answers, ["cat", "cat", "dog", "dog"]) == pytest.approx(loss, rel=1e-5)
    (here / "run/summary.json").unlink()
    assert fedlocal.predict("run", answers.index).equals(answers)
    shutil.rmtree(here / "images/train")
    assert fedlocal.predict("run", answers.index).equals(answers)


def test_files_of_a_run_that_does_not_resize_must_fit(summary, here):
    x, y = np.random.default_rng(0).integers(256, size=(8, 4, 6), dtype=np.uint8), np.arange(8) % 2
    np.savez(here / "data.npz", x_train=x, y_train=y, x_test=x[:1], y_test=y[:1])
    loss = summary("dataset=npz", "dataset.path=data.npz", "model=mlp", *RUN)["test_loss"]
    for name, pixels in {"gray": x[0], "turned": x[0].T, "color": x[:3].transpose(1, 2, 0)}.items():
        Image.fromarray(pixels).save(here / f"{name}.png")
    assert compute_loss(fedlocal.predict("run", "gray.png"), [0]) == pytest.approx(loss, rel=1e-5)
    mistakes = {"4 x 6 pixels": "turned.png", "has colors": "color.png", "give an image": {"a": 1}}
    for message, given in (mistakes | {"data.npz": "data.npz"}).items():
        with pytest.raises(ValueError, match=message):
            fedlocal.predict("run", given)


@pytest.mark.parametrize("strategy", ["fedavg", "fedlocal.Method"])
def test_a_site_predicts_with_its_delivered_model(lab, strategy):  # noqa: F811
    give_images(lab)
    lab.run(f"strategy={strategy} rounds=1 evaluate.clients=true")
    files = lab.home / "north/images/test"
    answers = fedlocal.predict(lab.model_at("north"), files)
    assert compute_loss(answers, "ab") == pytest.approx(read_scores(lab)["loss"][0], rel=1e-5)
    assert fedlocal.predict(lab.folder, files).equals(answers)
