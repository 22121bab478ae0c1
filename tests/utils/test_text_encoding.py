"""Every reader of a user's text file gives the same result in UTF-8 and in UTF-16 with a mark."""

import gzip
import json

import numpy as np
import pytest

from fedlocal import data, read_availability
from fedlocal.data.loaders.text.vocabulary import read_word_vectors
from fedlocal.utils.files.reading import read_json, read_numeric_table, read_text, read_toml
from tests.support.data.frames import read_frame

# The byte order mark, and the codec.
MARKED = [("\ufeff", name) for name in ("utf-8", "utf-16-le", "utf-16-be")]
WITH_ZEROS = [("", "utf-16-le"), ("", "utf-16-be"), ("\ufeff", "utf-32-le")]
VECTORS = "the 0.5 1\n \ncafé 2 3\n\n"
NEWS = "1,the café\n2,café the the\n" * 5
ARFF = "@relation r\n@attribute größe numeric\n@attribute y {é,v}\n@data\n1,é\n3,v\n"
TRACE = json.dumps({"a": {"active": [1], "inactive": [3], "finish_time": 9}})
PLAY = "ZOË:\nTo be or not to be, that is the question.\n"


def table(path):
    return read_frame(path).to_dict("list")


FORMATS = {
    "json": ('{"é": 1}', read_json),
    "toml": ('name = "é"\n', read_toml),
    "numbers": ("1,2\n3,4\n", read_numeric_table),
    "table": ("größe,y\n1,é\n3,v\n", table),
    "arff": (ARFF, table),
    "libsvm": ("0 1:0.5\n1 2:3\n" * 5, lambda path: data.libsvm(path).x_train.tolist()),
    "text_csv": (NEWS, lambda path: data.text_csv(path, 3).x_train.tolist()),
    "trace": (f"\n{TRACE}", lambda path: repr(read_availability(str(path)))),
}
RUNNING_TEXT = {
    "text": (PLAY, lambda path: data.text(path, 3, 1).x_train.tolist()),
    "tokens": (PLAY, lambda path: data.tokens(path, 2, test_fraction=0).x_train[:].tolist()),
}


@pytest.mark.extended
@pytest.mark.parametrize(
    ("kind", "mark", "codec"),
    [(kind, *each) for kind in FORMATS | RUNNING_TEXT for each in MARKED],
)
def test_the_encoding_changes_nothing(tmp_path, kind, mark, codec):
    (content, read), path = (FORMATS | RUNNING_TEXT)[kind], tmp_path / "a.txt"
    path.write_bytes(content.encode())
    expected = read(path)
    path.write_bytes((mark + content.replace("\n", "\r\n")).encode(codec))
    assert read(path) == expected


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
@pytest.mark.parametrize("header", ["", "2 2\n"])
@pytest.mark.parametrize(("mark", "codec"), MARKED)
def test_word_vectors(tmp_path, mark, codec, header, pack):
    (tmp_path / "v").write_bytes(pack((mark + header + VECTORS).encode(codec)))
    words, vectors = read_word_vectors(tmp_path / "v")
    assert words == ["the", "café"]
    np.testing.assert_array_equal(vectors, [[0.5, 1], [2, 3]])


@pytest.mark.parametrize(("mark", "codec"), WITH_ZEROS)
@pytest.mark.parametrize("read", [table, RUNNING_TEXT["tokens"][1]])
def test_wide_characters_are_not_read_as_zeros(tmp_path, mark, codec, read):
    (tmp_path / "a.txt").write_bytes((mark + "size,y\n1,2\n3,4\n").encode(codec))
    with pytest.raises(ValueError, match="save the file as UTF-8"):
        read(tmp_path / "a.txt")


@pytest.mark.parametrize("kind", ["json", "toml", "table", "arff", "text_csv", "text"])
def test_another_encoding_is_refused_with_its_line(tmp_path, kind):
    content, read = (FORMATS | RUNNING_TEXT)[kind]
    (tmp_path / "a.txt").write_bytes(content.encode("cp1252"))
    line = next(at for at, one in enumerate(content.split("\n"), 1) if not one.isascii())
    with pytest.raises(ValueError, match=f"line {line}: not text in utf-8; save the file as UTF-8"):
        read(tmp_path / "a.txt")


@pytest.mark.parametrize("codec", ["cp1250", "cp852", "utf-16-le", "utf-32", "utf-32-be"])
def test_any_codec_can_be_stated(tmp_path, codec):
    (tmp_path / "a.csv").write_bytes("site,age,y\nDvůr,50,0\nBrno,61,1\n".encode(codec))
    table = data.read_table(tmp_path / "a.csv", client="site", encoding=codec)
    assert table.client_names == ("Brno", "Dvůr")


def test_zeros_at_the_end_of_a_file_do_not_make_it_utf_16(tmp_path):
    (tmp_path / "a").write_bytes(b"1,2\n" + bytes(100))
    assert read_text(tmp_path / "a") == "1,2\n" + "\0" * 100
