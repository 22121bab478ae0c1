"""Initial weights and word vectors get the inputs that they were made for, or are refused."""

import json

import numpy as np
import pytest
from safetensors.torch import load_file, save_file

from fedlocal.utils.files.run_layout import IMAGE_FORMAT
from tests.support.networks import stored  # noqa: F401 - a fixture

pytestmark = pytest.mark.extended

SHORT = ("K=2", "partition=iid", "H=1", "rounds=1")
IMAGES = ("dataset=npz", "dataset.path=images.npz", *SHORT)
CONTINUED = ("model.initial_weights=first/model.safetensors", "lr=1e-12", "hydra.run.dir=second")
PRETRAINED = ("model=timm", "model.name='local-dir:stored'", "model.pretrained=true")


@pytest.fixture
def said(cli, here):
    """Run a command on small images, and return what it printed."""
    x = np.random.default_rng(0).integers(0, 256, (12, 3, 28, 28), dtype=np.uint8)
    y = np.arange(12) % 2
    np.savez(here / "images.npz", x_train=x, y_train=y, x_test=x, y_test=y)

    def run(*arguments: str) -> str:
        ended = cli(*arguments)
        assert ended.code == 0, ended.err
        return ended.out + ended.err

    return run


def read_test_loss(folder):
    return json.loads((folder / "summary.json").read_text())["test_loss"]


def test_a_plain_model_gets_the_resizing_and_scaling_of_a_pretrained_one(said, here, stored):  # noqa: F811
    said(*IMAGES, *PRETRAINED, "hydra.run.dir=first")
    plain = *IMAGES, "model=timm", "model.name=test_resnet", *CONTINUED, "model.buffers=frozen"
    scaling = "{mean:[0.2,0.4,0.6],std:[0.5,0.5,0.5]}"
    assert (
        f"their size was 48x48 and is 28x28; their scaling was {scaling} and is"
        " {mean:[0],std:[1]}; use model.pretrained=true, as in that run"
    ) in said(*plain, "accept=[refitting]")
    assert "was trained" not in said(*plain, "hydra.run.dir=third")
    assert read_test_loss(here / "third") == pytest.approx(read_test_loss(here / "first"), rel=1e-4)


def test_the_scaling_is_taken_unless_another_is_stated(said, cli, here):
    said(*IMAGES, "model=logistic", "dataset.normalize=symmetric", "hydra.run.dir=first")
    said(*IMAGES, "model=logistic", *CONTINUED)
    assert read_test_loss(here / "second") == pytest.approx(read_test_loss(here / "first"))
    stated = "dataset.normalize=unit", "hydra.run.dir=stated"
    text = said(*IMAGES, "model=logistic", *CONTINUED, *stated)
    assert "is {mean:[0],std:[1]}; use 'dataset.normalize={mean:[0.5],std:[0.5]}'" in text
    (here / "first" / IMAGE_FORMAT).write_text('{"format": 5, "images": {"size": 3}}')
    line = cli(*IMAGES, "model=logistic", *CONTINUED, "hydra.run.dir=third").refused
    assert "as the image format of a run" in line


def test_a_run_without_a_stored_image_format_is_compared_by_settings(said, cli, here, stored):  # noqa: F811
    said(*IMAGES, *PRETRAINED, "hydra.run.dir=first")
    (here / "first" / IMAGE_FORMAT).unlink()
    text = cli(*IMAGES, "model=timm", "model.name=test_resnet", *CONTINUED).refused
    assert "was trained with model.pretrained=true, but this run has model.pretrained=false" in text
    rescaled = *PRETRAINED, "dataset.normalize=symmetric", *CONTINUED, "hydra.run.dir=third"
    assert "was trained" not in said(*IMAGES, *rescaled)


def test_settings_that_keep_the_shapes_are_compared(said, cli):
    said(*IMAGES, "model=lenet5", "hydra.run.dir=first")
    text = cli(*IMAGES, "model=lenet5", "model.activation=tanh", *CONTINUED).refused
    assert "with model.activation=relu, but this run has model.activation=tanh" in text


@pytest.mark.parametrize("strategy", ["fedper", "local_only"])
def test_weights_without_the_personal_layers_of_their_run_are_refused(said, cli, here, strategy):
    said(*SHORT, f"strategy={strategy}", "hydra.run.dir=first")
    assert "lacks the personal layers or models" in cli(*SHORT, *CONTINUED).refused
    assert "(accepted)" in said(*SHORT, *CONTINUED, "accept=[initial_weights]")
    shared, personal = (load_file(f"first/{name}.safetensors") for name in ("model", "personal"))
    one_client = shared | {name: rows[0] for name, rows in personal.items()}
    save_file(one_client, "first/model.client0.safetensors")
    own = "model.initial_weights=first/model.client0.safetensors", "hydra.run.dir=third"
    assert "lacks" not in said(*SHORT, *own)


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        (["dataset"], "dataset.word_vectors=vectors.txt only defines the vocabulary"),
        (["model"], "model.word_vectors=vectors.txt lists other words than the dataset's"),
        (["dataset", "model"], ""),
    ],
)
def test_word_vectors_need_both_keys(said, here, keys, words):
    (here / "texts.csv").write_text("text,label\n" + "good good film,a\nbad good film,b\n" * 10)
    (here / "vectors.txt").write_text("bad 0.1 0.2\nfilm 0.3 0.4\ngood 0.5 0.6\n")
    given = "dataset=text_csv", "dataset.path=texts.csv", "model=text_cnn", "model.embedding=2"
    given += ("accept=[word_vectors]",)
    text = said(*given, *SHORT, *(f"{key}.word_vectors=vectors.txt" for key in keys))
    assert words in text if words else "set dataset.word_vectors" not in text
    assert ("only defines" in text) == (keys == ["dataset"])
