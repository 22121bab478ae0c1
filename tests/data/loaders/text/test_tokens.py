"""Windows of tokens from every kind of file, and targets at every position."""

import errno
import gzip
import json
import mmap
import sys
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from fedlocal.data import Dataset, tokens
from fedlocal.data.loaders.custom import as_dataset
from fedlocal.data.loaders.text import token_files
from fedlocal.data.loaders.text import tokens as tokens_module
from fedlocal.data.stratified_split import split_off_validation_set, subsample_dataset


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.arange(100, dtype="<u2").tofile("train.bin")


def test_windows_follow_each_other_and_the_end_is_tested_on():
    data = tokens("train.bin", context=4, num_clients=3)
    assert data.x_train.tolist() == np.arange(88).reshape(22, 4).tolist()
    assert data.x_test.tolist() == [[90, 91, 92, 93], [94, 95, 96, 97]]
    assert torch.equal(data.y_train, data.x_train + 1) and torch.equal(data.y_test, data.x_test + 1)
    assert data.client_ids.tolist() == [0] * 8 + [1] * 7 + [2] * 7
    assert data.num_tokens == data.num_classes == 99


def test_all_files_of_numbers_give_the_same():
    np.save("big.npy", np.arange(100, dtype=">i4"))
    with open("header.bin", "wb") as file:
        np.array([20240520, 1, 100, *[0] * 253], "<i4").tofile(file)
        np.arange(100, dtype="<u2").tofile(file)
    for path in ("big.npy", "header.bin"):
        assert torch.equal(tokens(path, 4).y_train, tokens("train.bin", 4).y_train)


@pytest.mark.parametrize(("magic", "dtype"), [(20240520, "<u2"), (20240801, "<u4")])
def test_a_header_is_compared_with_the_length_of_its_file(caplog, magic, dtype):
    header = np.array([magic, 1, 100, *[0] * 253], "<i4").tobytes()
    for name, count in (("whole.bin", 100), ("cut.bin", 60), ("none.bin", 0)):
        Path(name).write_bytes(header + np.arange(count, dtype=dtype).tobytes())
    assert torch.equal(tokens("whole.bin", 4).y_train, tokens("train.bin", 4).y_train)
    assert "whole.bin" not in caplog.text
    tokens("cut.bin", 4)
    assert "cut.bin has 60 tokens, and its header announces 100" in caplog.text
    with pytest.raises(ValueError, match=r"none\.bin has 0 tokens"):
        tokens("none.bin", 4)


def test_val_beside_it_or_a_named_file_is_the_test_set():
    np.arange(60000, 60005, dtype="<u2").tofile("val.bin")
    np.save("other.npy", np.arange(5, 10))
    data = tokens("train.bin", 4)
    assert (len(data.x_train), data.x_test[0, 0], data.num_tokens) == (24, 60000, 60005)
    assert tokens("train.bin", 4, test="other.npy").x_test.tolist() == [[5, 6, 7, 8]]
    assert torch.equal(tokens(".", 4, test="other.npy").x_train, data.x_train)
    assert len(tokens("train.bin", 4, max_tokens=9, num_clients=1).x_train) == 2


def test_each_file_of_a_folder_is_a_client():
    np.arange(200, 250, dtype="<u2").tofile("web.bin")
    data = tokens(".", 4)
    assert data.client_names == ["train.bin", "web.bin"]
    assert data.client_ids.tolist() == (data.x_train[:, 0] >= 200).tolist()
    assert data.test_client_ids.tolist() == [0, 0, 1]
    assert torch.equal(data.y_train, data.x_train + 1)


def test_text_by_characters_and_by_bytes(tmp_path):
    (tmp_path / "a.txt.gz").write_bytes(gzip.compress("bäbab".encode()))
    (tmp_path / "val.txt.gz").write_bytes(gzip.compress(b"cab"))
    data = tokens("a.txt.gz", 2)
    assert (data.x_train.tolist(), data.y_test.tolist()) == ([[1, 3], [1, 0]], [[0, 1]])
    assert data.num_tokens == 4 and data.learnt
    data = tokens("a.txt.gz", 2, tokenizer="bytes")
    assert (data.x_train.tolist(), data.num_tokens) == ([[98, 195], [164, 98]], 256)
    assert not data.learnt


def test_text_by_a_tokenizer(tmp_path):
    pytest.importorskip("tokenizers")
    words = {"type": "WordLevel", "vocab": {"?": 0, "to": 1, "be": 2, "x": 3}, "unk_token": "?"}
    short = {"direction": "Right", "max_length": 2, "strategy": "LongestFirst", "stride": 0}
    parts = {"model": words, "truncation": short, "pre_tokenizer": {"type": "Whitespace"}}
    (tmp_path / "tokenizer.json").write_text(json.dumps({"version": "1.0", **parts}))
    (tmp_path / "a.txt").write_text("to be or not to be")
    data = tokens("a.txt", 5, test_fraction=0, tokenizer="tokenizer.json")
    assert (data.y_train.tolist(), data.num_tokens) == ([[2, 0, 0, 1, 2]], 4)


def test_a_missing_package_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "tokenizers", None)
    with pytest.raises(ImportError, match=r"fedlocal\[language\]"):
        tokens("train.bin", tokenizer="gpt2")


def test_max_tokens_maps_and_reads_only_the_start(monkeypatch):
    lengths, original = [], mmap.mmap
    monkeypatch.setattr(
        mmap, "mmap", lambda fd, length, **kw: lengths.append(length) or original(fd, length, **kw)
    )
    data = tokens("train.bin", 4, test_fraction=0, max_tokens=41)
    assert lengths == [82] and data.num_tokens == 41


def test_a_file_beyond_the_address_space_names_both_remedies(monkeypatch):
    monkeypatch.setattr(mmap, "mmap", Mock(side_effect=OSError(errno.ENOMEM, "no memory")))
    with pytest.raises(ValueError, match=r"mapping 100 tokens .*ulimit -v.*dataset\.max_tokens"):
        tokens("train.bin", 4)


def test_max_tokens_of_a_text_keeps_the_alphabet_of_the_whole(monkeypatch, tmp_path):
    monkeypatch.setattr(token_files, "read_available_memory", lambda: 1000)
    (tmp_path / "a.txt").write_text("bd" * 100 + "ac")
    data = tokens("a.txt", 2, test_fraction=0, max_tokens=3)
    assert (data.x_train.tolist(), data.num_tokens) == ([[1, 3]], 4)


def test_too_many_windows_are_refused_with_a_number_that_fits(monkeypatch, tmp_path):
    for module in (tokens_module, token_files):
        monkeypatch.setattr(module, "read_available_memory", lambda: 1500)
    with pytest.raises(ValueError, match=r"indices of 50 windows take .* dataset.max_tokens=46$"):
        tokens("train.bin", 2)
    tokens("train.bin", 2, max_tokens=46)
    (tmp_path / "a.txt").write_text("ab" * 100)
    with pytest.raises(ValueError, match="tokenizing 200 characters takes"):
        tokens("a.txt")


@pytest.mark.extended
@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"vocabulary": 99}, "token 99 at 9, above the vocabulary of 99; .*vocabulary=100"),
        ({"context": 90}, "train.bin has 90 tokens, and dataset.context=90 needs 91"),
        ({"context": 10}, "the test part of train.bin .* has 10 tokens"),
        ({"context": 0}, "dataset.context must be"),
        ({"num_clients": 23}, "22 windows to train on, too few for K=23"),
        ({"test": "train.bin"}, "both the test file and the training file"),
        ({"test": "a.txt"}, "a.txt is text and another file has numbers"),
        ({"path": "wide.bin"}, "as if its tokens had 32 or 64 bits"),
        ({"path": "odd.bin"}, "cannot read odd.bin as tokens of uint16"),
        ({"path": "odd.bin", "max_tokens": 2}, "its size is no multiple of 2 bytes"),
        ({"path": "empty.bin"}, "cannot read empty.bin as tokens of uint16"),
        ({"path": "rows.npy"}, r"has float64 \[9, 9\]; tokens are one row of integers"),
        ({"path": "below.npy"}, "has the token -1 at 0; tokens count from 0"),
    ],
)
def test_refusals(options, said, tmp_path):
    np.arange(100, dtype="<u4").tofile("wide.bin")
    np.save("rows.npy", np.zeros((9, 9)))
    np.save("below.npy", np.arange(-1, 99))
    for name, content in {"odd.bin": "abc", "empty.bin": "", "a.txt": "abcdefg"}.items():
        (tmp_path / name).write_text(content)
    with pytest.raises(ValueError, match=said) as caught:
        tokens(**{"path": "train.bin", "context": 4} | options)
    assert "\n" not in str(caught.value)


def test_parts_of_the_windows_keep_their_targets():
    data = subsample_dataset(
        split_off_validation_set(tokens("train.bin", 2, num_clients=2), 0.2), 30
    )
    assert torch.equal(data.y_val, data.x_val + 1) and torch.equal(data.y_train, data.x_train + 1)
    assert not np.isin(data.y_val, data.y_train).any()


def test_own_targets_at_every_position():
    x, y = np.array([[0, 1, 2]], np.uint16), torch.tensor([[-100, 2, 4]])
    data = as_dataset((x, y), "mine.make")
    assert (data.num_tokens, data.num_classes, data.x_train.dtype) == (5, 5, torch.int64)
    with pytest.raises(ValueError, match=r"y_train has the token 4, outside 0..3; -100 marks"):
        Dataset("mine", x, y, None, None, 4, num_tokens=4)
    with pytest.raises(ValueError, match="y_test has the token -1"):
        as_dataset((x, y, x, torch.tensor([[-100, -1, 0]])), "mine.make")
    with pytest.raises(ValueError, match=r"y_test must be int64 \[1, 3\], a target for each token"):
        as_dataset((x, y, x, torch.tensor([1])), "mine.make")
