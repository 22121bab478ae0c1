"""Scripts without spaces, and the warnings about unknown and truncated words."""

import json
from pathlib import Path

import numpy as np
import pytest

from fedlocal.data import huggingface, instructions, leaf, text_csv, tokens
from fedlocal.data.loaders.text.vocabulary import split_unspaced_characters
from tests.support.data.huggingface import pytestmark, table  # noqa: F401

_RNG = np.random.default_rng(0)
REVIEWS = [
    "".join(_RNG.choice([*"今天米饭面条送到"], 6)) + ("好吃", "难吃")[row % 2] for row in range(40)
]
LABELS = [row % 2 for row in range(40)]


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def from_csv(texts, **options):
    rows = [f"{1 + row % 2},{text}\n" for row, text in enumerate(texts)]
    Path("a.csv").write_text("".join(rows), encoding="utf-8")
    return text_csv("a.csv", **{"length": 8, "test_fraction": 0} | options)


def from_parquet(texts, **options):
    table(text=texts, label=LABELS).to_parquet("folder/train.parquet")
    return huggingface("folder", length=8, test_fraction=0, **options)


def from_leaf(texts, **options):
    user = {"x": [["", "", "", "", text] for text in texts], "y": LABELS}
    Path("train").mkdir(exist_ok=True)
    content = {"users": ["u"], "num_samples": [len(texts)], "user_data": {"u": user}}
    Path("train/a.json").write_text(json.dumps(content))
    Path("train/._a.json").write_bytes(b"\0\5\x16\7")
    return leaf(".", **options)


def decoded(data):
    names = ["", "?", *data.vocabulary.words]
    return [" ".join(names[token] for token in row if token) for row in data.x_train.tolist()]


@pytest.mark.parametrize("load", [from_csv, from_parquet, from_leaf])
def test_chinese_is_split_into_characters(load, caplog):
    assert decoded(load(REVIEWS)) == [" ".join(text) for text in REVIEWS]
    assert "unknown" not in caplog.text


def test_characters_keep_their_marks_and_other_scripts_their_words():
    assert split_unspaced_characters("ที่นี่") == ["ที่", "นี่"]
    assert split_unspaced_characters("これはpenです") == [*"これは", "pen", *"です"]
    for word in ("한국어", "हिन्दी", "l'été"):
        assert split_unspaced_characters(word) == [word]


@pytest.mark.parametrize("text", ["今天 的 米饭 很 好吃", f"{'long' * 60} 北京"])
def test_segmented_texts_and_rare_quotations_keep_their_words(text):
    assert decoded(from_csv([text] * 4)) == [text] * 4


def test_a_given_vocabulary_decides_how_texts_are_split():
    Path("vocabulary.json").write_text(from_csv(REVIEWS).vocabulary.to_json())
    Path("public.txt").write_text("".join(REVIEWS), encoding="utf-8")
    Path("words.txt").write_text("米饭\n好吃\n的\n", encoding="utf-8")
    Path("vectors.txt").write_text("米饭 1 2\n好 3 4\n吃 5 6\n", encoding="utf-8")
    for options, expected in (
        ({"preparation": "vocabulary.json"}, "米 饭 好 吃"),
        ({"preparation": "public.txt"}, "米 饭 好 吃"),
        ({"preparation": "words.txt"}, "米饭 好吃"),
        ({"word_vectors": "vectors.txt"}, "米饭 好 吃"),
    ):
        assert decoded(from_csv(["米饭 好吃"] * 4, **options)) == [expected] * 4


def test_the_unknown_share_of_the_test_texts_is_stated(caplog):
    Path("train.csv").write_text("1,a b\n2,a b\n" * 2)
    Path("test.csv").write_text("1,a x y\n2,z\n")
    text_csv(".")
    assert "unknown tokens are 75% of the test texts; lower dataset.min_count" in caplog.text


def test_a_length_that_cuts_most_words_is_named(caplog):
    from_csv(["a b c d"] * 4, length=2)
    assert "cuts off" not in caplog.text
    from_csv(["a b c d"] * 4, length=1)
    assert "dataset.length=1 cuts off 75% of the words; the median text has 4" in caplog.text


def test_the_unknown_share_of_a_tokenizer_is_stated(caplog):
    transformers = pytest.importorskip("transformers")
    words = {"type": "WordLevel", "vocab": {"?": 0, "to": 1, "be": 2, "$": 3}, "unk_token": "?"}
    parts = {"version": "1.0", "model": words, "pre_tokenizer": {"type": "Whitespace"}}
    Path("tokenizer.json").write_text(json.dumps(parts))
    Path("a.txt").write_text("to be or not")
    tokens("a.txt", 2, test_fraction=0, tokenizer="tokenizer.json")
    assert "tokenizer.json: unknown tokens are 50% of a.txt" in caplog.text
    transformers.PreTrainedTokenizerFast(
        tokenizer_file="tokenizer.json", unk_token="?", eos_token="$"
    ).save_pretrained("model")
    Path("a.jsonl").write_text('{"instruction": "to be", "output": "or not be"}\n' * 4)
    instructions("a.jsonl", tokenizer="model", test_fraction=0)
    assert "unknown tokens are 50% of the answers of a.jsonl" in caplog.text
