"""A run stores its vocabulary and classes, and a run from its weights compares them."""

import json

import numpy as np
import pytest
from PIL import Image

from fedlocal.data import huggingface, imagefolder, leaf, libsvm, npz

pytestmark = pytest.mark.extended

TOKENS = (
    *("dataset=tokens", "dataset.context=8", "model.layers=1", "model.width=16", "K=1"),
    *("batch_size=4", "H=2", "rounds=1"),
)


def test_weights_keep_their_perplexity_with_the_stored_characters(cli, here):
    def perplexity(run):
        return json.loads((here / run / "summary.json").read_text())["test_perplexity"]

    # No window has the last character.
    for name, last in (("one", "!"), ("two", "t")):
        (here / f"{name}.txt").write_text("the cat sat\n" * 21 + last)
    assert cli(*TOKENS, "dataset.path=one.txt", "hydra.run.dir=one").code == 0
    second = *TOKENS, "dataset.path=two.txt", "model.initial_weights=one/model.safetensors"
    done = cli(*second, "accept=[refitting]")
    assert "other characters" in done.out + done.err
    assert "dataset.tokenizer=one/vocabulary.json reuses" in done.out + done.err
    done = cli(*second, "lr=1e-30", "hydra.run.dir=two")
    assert done.code == 0 and "other characters" not in done.out + done.err
    assert perplexity("two") == perplexity("one")


def test_other_classes_are_named(cli, here):
    for name, classes in (("one", ["cat", "dog"]), ("two", ["ant", "cat"])):
        np.savez(here / f"{name}.npz", x_train=np.eye(20), y_train=classes * 10)
    given = "dataset=npz", "partition=iid", "K=2", "H=1", "rounds=1"
    assert cli(*given, "dataset.path=one.npz", "hydra.run.dir=one").code == 0
    done = cli(*given, "dataset.path=two.npz", "model.initial_weights=one/model.safetensors")
    assert "other classes" in done.out + done.err and "(such as 'cat')" in done.out + done.err


def test_validation_files_are_evaluated_unless_a_fraction_is_given(cli, here, summary):
    for split in ("train", "valid", "test"):
        (here / f"ptb.{split}.txt").write_text("the cat sat\n" * 20)
    assert summary(*TOKENS, "dataset.path=ptb.train.txt")["validation_loss"] > 0
    done = cli(*TOKENS, "dataset.path=ptb.train.txt", "dataset.validation_fraction=0.2")
    assert done.code == 0 and "replaces the validation files" in done.out + done.err


def test_loaders_know_their_classes_and_characters(here):
    np.savez(here / "a.npz", x_train=np.eye(4), y_train=[1, 2, 1, 2])
    assert npz(here / "a.npz").vocabulary.classes == ["1", "2"]
    (here / "a.svm").write_text("-1 1:1\n+1 2:1\n")
    assert libsvm(here / "a.svm", 0).vocabulary.classes == ["-1", "1"]
    for name in ("dog", "cat"):
        (here / "images" / name).mkdir(parents=True)
        Image.new("RGB", (8, 8)).save(here / "images" / name / "a.png")
    assert imagefolder(here / "images", test_fraction=0).vocabulary.classes == ["cat", "dog"]
    (here / "train").mkdir()
    users = {"users": ["u"], "num_samples": [1], "user_data": {"u": {"x": ["ab"], "y": ["c"]}}}
    (here / "train/a.json").write_text(json.dumps(users))
    data = leaf(here)
    assert [data.vocabulary.characters[at] for at in data.x_train[0]] == ["a", "b"]


def test_a_hugging_face_dataset_knows_its_words_and_classes(here):
    datasets = pytest.importorskip("datasets")
    rows = datasets.Dataset.from_dict({"text": ["so good", "so bad"] * 2, "label": ["+", "-"] * 2})
    rows.class_encode_column("label").save_to_disk(here / "reviews")
    found = huggingface(here / "reviews", test_fraction=0).vocabulary
    assert (found.words, found.classes) == (["so", "bad", "good"], ["+", "-"])
