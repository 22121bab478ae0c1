"""The dtype of the tokens in a .bin: stated, read from a header, or assumed and checked."""

from pathlib import Path

import numpy as np
import pytest
import torch

from fedlocal.data import tokens
from fedlocal.data.windows import window_source

EIGHT = np.random.default_rng(0).integers(8, size=4000)


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def stream(path="a.bin", **options):
    data = tokens(path, 1, test_fraction=0, **options)
    return [*data.x_train.flatten().tolist(), int(data.y_train[-1])]


@pytest.mark.parametrize("dtype", ["uint8", "uint16", "uint32", "int32", "int64"])
def test_a_stated_dtype_is_read_without_a_line(dtype, caplog):
    (EIGHT * 30).astype(dtype).tofile("a.bin")
    assert stream(token_dtype=dtype) == (EIGHT * 30).tolist()
    assert not caplog.text


@pytest.mark.extended
def test_two_dtypes_of_one_file_share_neither_map_nor_scan(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(window_source, "MIN_CACHED_TOKENS", 1)
    np.full(400, 1, np.uint8).tofile("a.bin")
    both = [tokens("a.bin", 4, max_tokens=100, token_dtype=one) for one in (None, "uint8")]
    assert [data.num_tokens for data in both] == [258, 2]


@pytest.mark.parametrize(
    ("content", "doubt"),
    [
        (EIGHT.astype("u1").tobytes(), "set dataset.token_dtype=uint8"),
        (b"1.e4 e5 2.Nf3 Nc6 3.Bb5 a6;" * 100, "set dataset.token_dtype=uint8"),
        (EIGHT.astype("<u4").tobytes(), "set dataset.token_dtype=uint32 or int64"),
        (EIGHT.astype("<i8").tobytes(), "set dataset.token_dtype=uint32 or int64"),
        (EIGHT.astype(">u2").tobytes(), "big-endian"),
        (b"PK\3\4" + EIGHT.astype("<u2").tobytes(), "an archive"),
    ],
    ids=["uint8", "text", "uint32", "int64", "big-endian", "zip"],
)
def test_a_doubtful_file_is_named(content, doubt, caplog):
    Path("train.bin").write_bytes(EIGHT.astype("<u2").tobytes())
    Path("val.bin").write_bytes(content)
    tokens("train.bin", 4)
    assumed, warning = caplog.messages
    assert assumed.startswith("train.bin, val.bin: assuming uint16 tokens")
    assert warning.startswith("val.bin: probably not uint16 tokens") and doubt in warning


@pytest.mark.parametrize("size", [2, 65, 256, 300, 4096, 50257])
@pytest.mark.parametrize("count", [100, 40_000])
def test_uint16_tokens_raise_no_doubt(size, count, caplog):
    np.random.default_rng(0).integers(size, size=count).astype("<u2").tofile("a.bin")
    tokens("a.bin", 4)
    assert caplog.messages == [
        "a.bin: assuming uint16 tokens, of 2 bytes each; dataset.token_dtype states the dtype"
    ]


def test_a_bin_from_numpy_save_is_read_by_its_header(caplog):
    with open("a.bin", "wb") as file:
        np.save(file, EIGHT.astype("<u2"))
    assert stream() == EIGHT.tolist() and not caplog.text
    assert stream(token_dtype="uint8") == EIGHT.tolist()
    assert "dataset.token_dtype has no effect" in caplog.text


def test_errors_name_the_setting():
    EIGHT[:-1].astype("u1").tofile("a.bin")
    with pytest.raises(ValueError, match=r"no multiple of 2 bytes\); set dataset\.token_dtype"):
        tokens("a.bin")
    with pytest.raises(ValueError, match=r"token_dtype must be one of uint8, .* got 'float32'"):
        tokens("a.bin", token_dtype="float32")
    np.save("a.npy", EIGHT[:-1])
    assert torch.equal(tokens("a.bin", token_dtype="uint8").y_train, tokens("a.npy").y_train)
