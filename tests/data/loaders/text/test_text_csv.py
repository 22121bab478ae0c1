"""text_csv: rows, words, vocabulary, given word vectors, and refusals."""

import gzip
import unicodedata

import numpy as np
import pytest
import torch

from fedlocal.data import text_csv
from fedlocal.data.loaders.text.vocabulary import split_words
from fedlocal.models import text_cnn

NEWS = """\
"3","Oil, oil up","Prices of oil rise"
"1","Cup final","The cup, ""the"" cup!"
"3","Oil down",""
"1","A draw","No cup for Ann's team"
"""


def write(path, content):
    path.write_text(content)
    return path


def test_rows_words_and_padding(tmp_path):
    data = text_csv(write(tmp_path / "news.csv", NEWS), length=4, test_fraction=0)
    # oil 4, cup 4, the 2: every other word occurs once. "cup" goes before "oil".
    assert data.num_tokens == 2 + 3
    assert data.x_train.tolist() == [[3, 3, 1, 1], [2, 1, 4, 2], [0, 0, 3, 1], [1, 1, 1, 2]]
    assert data.x_train.dtype == torch.int64
    assert (data.y_train.tolist(), data.num_classes) == ([2, 0, 2, 0], 3)
    assert (data.x_test, data.client_ids) == (None, None)


def test_most_frequent_words_in_order(tmp_path):
    path = write(tmp_path / "a.csv", "1,b a c\n2,a b\n2,b\n")
    data = text_csv(path, length=3, min_count=1, max_words=2, test_fraction=0)
    assert data.x_train.tolist() == [[2, 3, 1], [0, 3, 2], [0, 0, 2]]


@pytest.mark.parametrize("header", ["", "Class Index,Title,Description\n"])
def test_header_gzip_and_blank_lines(tmp_path, header):
    path = tmp_path / "news.csv.gz"
    path.write_bytes(gzip.compress((header + NEWS.replace("\n", "\r\n\r\n")).encode()))
    expected = text_csv(write(tmp_path / "news.csv", NEWS), test_fraction=0)
    assert torch.equal(text_csv(path, test_fraction=0, text="*").x_train, expected.x_train)


def test_the_vocabulary_is_that_of_the_training_part(tmp_path):
    write(tmp_path / "train.csv", "1,one two\n2,two one\n")
    write(tmp_path / "test.csv", "2,two three three\n4,\n")
    data = text_csv(tmp_path, length=3)
    assert data.num_tokens == 4
    assert data.x_test.tolist() == [[3, 1, 1], [0, 0, 0]]
    assert (data.y_test.tolist(), data.num_classes) == ([1, 3], 4)
    one_file = write(tmp_path / "all.csv", "0,x same\n1,y same\n" * 10)
    data = text_csv(one_file, length=2, first_class=0, test_fraction=0.25, seed=1)
    assert torch.bincount(data.y_test).tolist() == [3, 2]
    assert len(data.y_train) == 15


WORDS = {
    "Hindi": "\u0939\u093f\u0928\u094d\u0926\u0940 \u092e\u0947\u0902",
    "Thai": "\u0e17\u0e35\u0e48 \u0e01\u0e23\u0e38\u0e07\u0e40\u0e17\u0e1e",
    "Persian": "\u0645\u06cc\u200c\u0631\u0648\u062f \u0627\u0648",
    "Arabic with vowels": "\u0643\u064e\u062a\u064e\u0628\u064e \u0647\u0648",
    "French": "caf\u00e9 l'\u00e9t\u00e9",
    "Vietnamese": "ti\u1ebfng vi\u1ec7t",
}


@pytest.mark.parametrize("language", WORDS)
@pytest.mark.parametrize("form", ["NFC", "NFD"])
def test_words_of_any_script_are_whole(language, form):
    text = WORDS[language]
    given = unicodedata.normalize(form, text)
    assert split_words(f"({given}).") == unicodedata.normalize("NFC", text).split(" ")


def test_words_as_word_processors_write_them():
    assert split_words("The street\u2019s \u2018old\u2019 hos\u00adpi\u00adtal \u263a\ufe0f") == [
        *("the", "street's", "old", "hospital"),
    ]


@pytest.mark.parametrize("separator", [";", "\t", "|"])
@pytest.mark.parametrize("header", ["", "Class,Title,Description\n"])
def test_other_separators(tmp_path, separator, header):
    expected = text_csv(write(tmp_path / "a.csv", NEWS), test_fraction=0)
    rows = (header + NEWS).replace('","', f'"{separator}"').replace("Class,", f"Class{separator}")
    data = text_csv(
        write(tmp_path / "b.csv", rows.replace("e,D", f"e{separator}D")), test_fraction=0, text="*"
    )
    assert torch.equal(data.x_train, expected.x_train)
    assert torch.equal(data.y_train, expected.y_train)


def test_a_long_text(tmp_path):
    path = write(tmp_path / "a.csv", f"1,{'word ' * 50_000}\n2,word\n")
    assert text_csv(path, length=2, test_fraction=0).x_train.tolist() == [[2, 2], [0, 2]]


@pytest.mark.parametrize(
    ("content", "classes"),
    [
        ("text,label\n{0},0\n{1},1\n{2},1\n", None),
        ("id;Sentiment;text\n7;neg;{0}\n8;pos;{1}\n9;pos;{2}\n", "neg, pos"),
        ("Label\ttext\n5\t{0}\n6\t{1}\n6\t{2}\n", None),
    ],
)
def test_columns_with_names(tmp_path, caplog, content, classes):
    path = write(tmp_path / "a.csv", content.format("bad", "good", "fine"))
    data = text_csv(path, min_count=1, length=1, test_fraction=0, first_class=5)
    assert data.x_train.tolist() == [[2], [4], [3]]
    assert (data.y_train.tolist(), data.num_classes) == ([0, 1, 1], 2)
    assert classes is None or f"the classes are {classes}" in caplog.text


def test_a_class_column_of_any_name(tmp_path):
    path = write(tmp_path / "a.csv", "id,text,author\n1,a,Ann\n2,b,Ben\n3,a,Ben\n")
    with pytest.raises(ValueError, match="target to the name of the class column"):
        text_csv(path, min_count=1, text="text")
    data = text_csv(path, min_count=1, test_fraction=0, target="author", length=1)
    assert (data.y_train.tolist(), data.x_train.tolist()) == ([0, 1, 1], [[2], [3], [2]])
    with pytest.raises(ValueError, match="writer: no such column"):
        text_csv(path, target="writer")


def test_the_classes_of_both_files(tmp_path):
    write(tmp_path / "train.csv", "text,label\na,pos\na,neg\n")
    write(tmp_path / "test.csv", "label,text\npos,a\nnone,a\n")
    data = text_csv(tmp_path)
    assert (data.y_train.tolist(), data.y_test.tolist(), data.num_classes) == ([2, 0], [2, 1], 3)


def vectors(tmp_path, **arrays):
    path = tmp_path / "vectors.npz"
    np.savez(path, **({"words": ["cup", "oil"], "vectors": np.eye(2, 5)} | arrays))
    return str(path)


def test_given_word_vectors(tmp_path):
    path = vectors(tmp_path)
    data = text_csv(write(tmp_path / "n.csv", NEWS), length=4, word_vectors=path, test_fraction=0)
    assert (data.num_tokens, data.x_train[0].tolist()) == (4, [3, 3, 1, 1])
    model = text_cnn((4,), 3, data.num_tokens, embedding=5, widths=[2], word_vectors=path)
    assert torch.equal(model.words.weight[2:], torch.eye(2, 5))
    for given in ({"embedding": 4}, {"num_tokens": 5}):
        options = {"num_tokens": 4, "embedding": 5} | given
        with pytest.raises(ValueError, match=r"has vectors \[2, 5\] but .*; give dataset.word_vec"):
            text_cnn((9,), 3, word_vectors=path, **options)


def test_cased_word_vectors(tmp_path):
    path = vectors(tmp_path, words=["Oil", "OIL", "CUP", "cup"], vectors=np.eye(4, 5))
    data = text_csv(write(tmp_path / "n.csv", NEWS), length=4, word_vectors=path, test_fraction=0)
    assert data.x_train[:2].tolist() == [[2, 2, 1, 1], [5, 1, 1, 5]]


GLOVE = "oil 1 0 2\n. . . 3 3 3\ncup -1 .5 2e-1\nthe 1 1 1\n"


@pytest.mark.parametrize("start", ["", "4 3\n"])
def test_word_vectors_as_text(tmp_path, start):
    path = tmp_path / "vectors.txt.gz"
    path.write_bytes(gzip.compress((start + GLOVE).encode()))
    news = write(tmp_path / "n.csv", NEWS)
    # The first three words: the others of a large file are rare.
    data = text_csv(news, length=4, word_vectors=str(path), max_words=3, test_fraction=0)
    assert (data.num_tokens, data.x_train[:2].tolist()) == (5, [[2, 2, 1, 1], [4, 1, 1, 4]])
    model = text_cnn((4,), 3, data.num_tokens, embedding=3, widths=[2], word_vectors=str(path))
    assert torch.equal(model.words.weight[4], torch.tensor([-1, 0.5, 0.2]))


@pytest.mark.parametrize("content", ["", "oil\n", "oil 1 2\ncup 1 x\n", "oil 1 2\ncup 1\n"])
def test_bad_word_vectors_as_text(tmp_path, content):
    path = write(tmp_path / "vectors.txt", content)
    with pytest.raises(ValueError, match="each line must be a word and its numbers"):
        text_csv(write(tmp_path / "n.csv", NEWS), word_vectors=str(path))


@pytest.mark.parametrize(
    ("arrays", "message"),
    [
        (
            {"words": ["a", "a"]},
            r"needs distinct words \[n\] and .*, got 1 distinct words in \[2",
        ),
        ({"words": ["a"]}, r"got 1 distinct words in \[1\] and vectors \[2, 5\]"),
        ({"words": np.array([], "U1"), "vectors": np.eye(0, 5)}, "got 0 distinct words"),
        ({"words": [1, 2]}, "words must be text and vectors floating-point, got int64 and float64"),
        ({"vectors": np.full((2, 5), np.nan)}, "vectors have NaN or inf"),
        ({"words": np.array([None, "a"])}, r"as a \.npz with the plain arrays words"),
    ],
)
def test_bad_word_vectors(tmp_path, arrays, message):
    path = vectors(tmp_path, **arrays)
    with pytest.raises(ValueError, match=message):
        text_csv(write(tmp_path / "n.csv", NEWS), word_vectors=path)


@pytest.mark.parametrize(
    ("content", "options", "message"),
    [
        ("", {}, "holds no table"),
        ("class,text\n", {}, "no examples below"),
        ("1,a\n\n2,a,b\n", {}, "line 3: 3 cells, and 2 in other lines"),
        (
            "id,text\n1,a a\n2,a\n3,a\n",
            {},
            "each of the 3 texts has a different class; the first column must be the class",
        ),
        ("1\n", {}, "has no column of text"),
        ("1,a\nx,b\n", {}, "line 2: the class is 'x'; it must be a whole number from 1 on"),
        ("1,a\n0,b\n", {}, r"the class is '0'; .* from 1 on \(dataset.first_class\)"),
        ('1,"a\n2,b\n', {}, "line 1: a quote is missing"),
        ("1,a b\n2,c d\n", {}, r"no word occurs 2 times; lower dataset.min_count"),
        ("1,a a\n1,a a\n", {}, "dataset text_csv: 1 class; at least 2 needed"),
        ("1,a\n2,a\n", {"length": 0}, "length, min_count and max_words must be at least 1, got 0,"),
        ("1,a\n2,a\n", {"test_fraction": 2.0}, "test_fraction must be in"),
    ],
)
def test_refusals(tmp_path, content, options, message):
    with pytest.raises(ValueError, match=message) as error:
        text_csv(write(tmp_path / "a.csv", content), **({"test_fraction": 0} | options))
    assert "\n" not in str(error.value)


def test_missing(tmp_path):
    with pytest.raises(
        FileNotFoundError, match=r"text_csv: no file .*[/\\]no; rows of a class and"
    ):
        text_csv(tmp_path / "no")
    with pytest.raises(FileNotFoundError, match=r"text_csv: no file .*train\.csv"):
        text_csv(tmp_path)


def test_a_class_far_beyond_the_number_of_texts(tmp_path):
    (tmp_path / "d.csv").write_text("1,a b a b\n20261128,a b\n")
    with pytest.raises(ValueError, match="labels run up to 20261127 in 2 examples; number the cl"):
        text_csv(tmp_path / "d.csv", test_fraction=0)


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("does n't 's can not 've", "? 's does n't can not does n't 've"),
        ("Doesn't does n't cannot not", "? Doesn't cannot ?"),
        ("does can", "? ? ? ?"),
    ],
)
def test_words_are_parted_as_the_vectors_were(tmp_path, words, expected):
    path = write(tmp_path / "v.txt", "".join(f"{word} 1 2\n" for word in words.split()))
    rows = write(tmp_path / "n.csv", "1,Ann's doesn\u2019t cannot doesn't've\n2,a\n" * 2)
    data = text_csv(rows, word_vectors=str(path), test_fraction=0)
    names = ["", "?", *words.split()]
    assert " ".join(names[token] for token in data.x_train[0] if token) == expected


def test_a_full_width_digit_is_a_class_number(tmp_path):
    (tmp_path / "a.csv").write_text("\uff11,a b\n2,b c\n1,a c\n", encoding="utf-8")
    assert text_csv(tmp_path / "a.csv", 2, test_fraction=0).y_train.tolist() == [0, 1, 0]
