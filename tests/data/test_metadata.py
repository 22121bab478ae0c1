"""Datasets know their vocabulary, take that of a run, and are compared with initial weights."""

from pathlib import Path

import pytest
import torch

from fedlocal.builders.preprocessing import check_vocabulary
from fedlocal.data import text, text_csv, tokens
from fedlocal.data.loaders.text.vocabulary import read_word_vectors
from fedlocal.data.metadata import Vocabulary, read_vocabulary
from fedlocal.data.stratified_split import split_off_validation_set
from fedlocal.utils.files.run_layout import VOCABULARY

WEIGHTS = Path("model.safetensors")


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("abc.txt").write_text("abc" * 30)
    Path("bc.txt").write_text("bc" * 45)


def store(dataset):
    Path(VOCABULARY).write_text(dataset.vocabulary.to_json())


def differences(dataset, caplog):
    caplog.clear()
    check_vocabulary(WEIGHTS, dataset, is_stated=True)
    return caplog.messages


@pytest.mark.parametrize(
    ("load", "key"),
    [
        (lambda path, **more: tokens(path, 2, **more), "tokenizer"),
        (lambda path, **more: text(path, 2, speakers=False, **more), "preparation"),
    ],
)
def test_characters_of_a_run_are_compared_and_reused(load, key, caplog):
    assert "has no vocabulary.json next to it" in differences(load("abc.txt"), caplog)[0]
    store(split_off_validation_set(load("abc.txt"), 0.2))
    assert differences(load("bc.txt"), caplog) == [
        "model.safetensors was trained with other characters, so its weights do not fit this run's"
        " characters: 2 numbered differently (such as 'b'), 1 missing (such as 'a');"
        f" dataset.{key}=vocabulary.json reuses the indices of that run"
    ]
    same = load("bc.txt", **{key: VOCABULARY})
    assert (same.x_train[0].tolist(), same.num_tokens) == ([1, 2], 3)
    assert same.learnt and not differences(same, caplog)

    store(load("bc.txt"))
    assert "1 new (such as 'a'); train both runs" in differences(load("abc.txt"), caplog)[0]
    with pytest.raises(ValueError, match=r"abc\.txt.* characters that .*'a'"):
        load("abc.txt", **{key: VOCABULARY})


def test_another_tokenizer_is_named(caplog):
    store(tokens("abc.txt", 2, tokenizer="bytes"))
    assert not differences(tokens("bc.txt", 2, tokenizer="bytes"), caplog)
    assert "tokens of bytes, but this run has char" in differences(tokens("bc.txt", 2), caplog)[0]
    with pytest.raises(ValueError, match="has no characters"):
        tokens("bc.txt", 2, tokenizer=VOCABULARY)
    one, other = (Vocabulary.from_tokenizer("t", {"a": at, "b": 1 - at}) for at in (0, 1))
    assert one != other and one == Vocabulary.from_tokenizer("t", {"b": 1, "a": 0})


def test_words_and_classes_of_a_run_are_compared_and_reused(caplog):
    rows = ["ant,six legs\n", "bee,six wings\n", "cat,four legs\n"]
    Path("all.csv").write_text("label,text\n" + "".join(rows * 2))
    Path("some.csv").write_text("label,text\n" + "".join(rows[1:] * 2))
    first = text_csv("all.csv", 2, test_fraction=0)
    store(first)
    words, classes = differences(text_csv("some.csv", 2, test_fraction=0), caplog)
    assert "other words" in words and "dataset.preparation=vocabulary.json" in classes
    assert "2 numbered differently (such as 'bee'), 1 missing (such as 'ant')" in classes
    same = text_csv("some.csv", 2, test_fraction=0, preparation=VOCABULARY)
    assert torch.equal(same.x_train, first.x_train[first.y_train > 0])
    assert (same.y_train.tolist(), same.num_classes) == ([1, 2, 1, 2], 3)
    assert same.learnt and not differences(same, caplog)


def test_a_byte_order_mark_is_no_part_of_the_first_word_vector():
    Path("a.csv").write_text("1,the cat\n2,the dog\n")
    Path("vectors.txt").write_text("the 1 2\ncat 3 4\n", encoding="utf-8-sig")
    given = {"word_vectors": "vectors.txt", "test_fraction": 0}
    assert text_csv("a.csv", 2, **given).x_train.tolist() == [[2, 3], [2, 1]]
    assert read_word_vectors("vectors.txt")[0] == ["the", "cat"]


def test_speakers_that_are_the_same_text_are_one_client():
    names = ["Zoé", "Zoe\u0301", "Zoé\xa0", "Al"]
    Path("play.txt").write_text("".join(f"{name}:\nsome words\n\n" for name in names), "utf-8")
    assert text("play.txt", 2).client_names == ["Zoé", "Al"]


@pytest.mark.parametrize("content", ["[]", '{"format": 5, "vocabulary": {"words": [1]}}'])
def test_another_file_is_refused(content):
    Path(VOCABULARY).write_text(content)
    with pytest.raises(ValueError, match=r"cannot read vocabulary.json as the vocabulary of a run"):
        read_vocabulary(VOCABULARY)
