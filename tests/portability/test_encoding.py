"""Files are read and written in UTF-8, whatever the locale of the machine."""

import ast
import os
import subprocess
import sys

import pytest

from fedlocal.data.loaders.nodes.local_files import read_local_dataset
from tests.support.paths import ROOT

FILES = [path for package in ("fedlocal", "partitions") for path in (ROOT / package).rglob("*.py")]
TEXT = {"open", "read_text", "write_text"}


def text_calls(path):
    source = path.read_text(encoding="utf-8")
    if not any(name in source for name in TEXT):
        return
    for node in ast.walk(ast.parse(source)):
        if not isinstance(node, ast.Call):
            continue
        name = getattr(node.func, "attr", getattr(node.func, "id", None))
        owner = getattr(getattr(node.func, "value", None), "id", None)
        # Our own `read_text` is a plain function; pictures, descriptors, archives and the
        # metadata of an installed package have none.
        own = name == "read_text" and isinstance(node.func, ast.Name)
        if (
            name in TEXT
            and owner not in ("os", "Image", "book", "self", "package_metadata")
            and not own
        ):
            yield node


@pytest.mark.extended
def test_every_text_file_names_its_encoding():
    for path in FILES:
        for call in text_calls(path):
            mode = "".join(str(a.value) for a in call.args if isinstance(a, ast.Constant))
            binary = mode in ("rb", "wb", "ab", "rb+", "a+b")
            assert binary or "encoding" in {k.arg for k in call.keywords}, f"{path}:{call.lineno}"


@pytest.fixture
def table(tmp_path):
    (tmp_path / "a.csv").write_bytes("a,y\n1,ära\n2,œil\n".encode())
    (tmp_path / "classes.txt").write_bytes("\ufeffœil\nära\n".encode())
    return str(tmp_path / "a.csv")


def test_names_of_classes(table):
    assert read_local_dataset(table).y_train.tolist() == [1, 0]


@pytest.mark.slow  # a missing encoding is found above
def test_names_of_classes_in_another_locale(table):
    code = (
        "import sys; from fedlocal.data.loaders.nodes.local_files import read_local_dataset as f;"
        " print(f(sys.argv[1]).y_train)"
    )
    locale = os.environ | {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    command = [sys.executable, "-c", code, table]
    given = {"env": locale, "cwd": ROOT, "text": True, "capture_output": True, "check": True}
    assert subprocess.run(command, **given).stdout == "tensor([1, 0])\n"
