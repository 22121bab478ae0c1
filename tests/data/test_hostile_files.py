"""Files with any content: a reader returns, or ends in one line that a user understands.

The search damages small valid files. `-m slow` tries thousands, each with bounded time and memory.
"""

import gzip
import os
import random
import re
import subprocess
import sys
import tempfile
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from fedlocal import data, load_ledger, predict
from fedlocal.data.loaders.text import characters
from fedlocal.runs.results.predictions_file import load_predictions
from fedlocal.settings.errors import ConfigError
from fedlocal.utils.files import reading
from tests.support.choices import FUZZ
from tests.support.data.user_files import KINDS, SLOW, finished, mix, pictures, show, text
from tests.support.paths import ROOT

HEADERS = (
    *(b"\x1f\x8b\x08\0", b"PK\3\4", b"\x93NUMPY\1\0", b"\x89PNG\r\n\x1a\n", b"GIF89a", b"II*\0"),
    *(
        b"%!PS-Adobe-3.0 EPSF-3.0\n",
        b"\0\0\x08\x03",
        b"\x80\4",
        b"\xff\xfe",
        b"P6\n9999 9999\n255\n",
    ),
)
WORDS = (
    *(b"", b"-1", b"0", b"1e999", b"nan", b"1e9", b"1000000000", b"9" * 30, b"9" * 5000, b"1+2j"),
    *(b"\0", b'"', b",", b"\n", b"\r", b"a" * 200_000, b"[" * 100_000, b"null", b"[]", b"{}"),
    *(b'"a\\nb"', b"true", b":", "ß\u2028²".encode(), b"../..", b"0.5", b"-", b"_", b"#"),
)
ARRAYS = (
    *(np.array(1.0), np.zeros(0), np.zeros((0, 3)), np.zeros((3, 0)), np.eye(3) * 1j, np.eye(12)),
    *(np.zeros((2, 2, 2)), np.array(["a", "b"]), np.array([b"a"]), np.full((3, 3), np.nan)),
    *(np.array([2**63], np.uint64), np.arange(12)[::-1], -np.arange(12), np.full(12, 1e300)),
    *(np.zeros(3, "M8[s]"), np.zeros(3, "i4,f8"), np.zeros((1,) * 32), np.ones((12, 2), bool)),
    *(np.array([None], object), np.full(12, 2**62), np.zeros(12, np.float16), np.zeros(12, ">f4")),
)


def truncated(content: bytes, rng: random.Random) -> bytes:
    return content[: rng.randrange(len(content) + 1)]


def flipped(content: bytes, rng: random.Random) -> bytes:
    damaged = bytearray(content)
    for _ in range(rng.choice((1, 1, 3, 30))):
        damaged[rng.randrange(len(damaged))] ^= 1 << rng.randrange(8)
    return bytes(damaged)


def other_header(content: bytes, rng: random.Random) -> bytes:
    header = rng.choice(HEADERS)
    return header + content[rng.choice((0, len(header))) :]


def huge_size(content: bytes, rng: random.Random) -> bytes:
    at, size = rng.randrange(min(len(content), 200)), rng.choice((b"\xff", b"\x7f", b"\0", b"9"))
    length = rng.choice((1, 2, 4, 8))
    return content[:at] + size * length + content[at + length :]


def other_word(content: bytes, rng: random.Random) -> bytes:
    found = list(re.finditer(rb'"[^"]*"|[\w.+-]+|[^\w\s]|\s+', content))
    one = rng.choice(found)
    return content[: one.start()] + rng.choice(WORDS) + content[one.end() :]


def repeated(content: bytes, rng: random.Random) -> bytes:
    low, high = sorted(rng.randrange(len(content) + 1) for _ in range(2))
    return content[:high] + content[low:high] * rng.choice((1, 50)) + content[high:]


def other_array(file: Path, rng: random.Random) -> None:
    array = rng.choice(ARRAYS)
    if file.suffix == ".npy":
        np.save(file, array)
        return
    with np.load(file) as archive:
        members = dict(archive)
    name = rng.choice([*members, "other"])
    np.savez(file, **members | {name: array})


def other_kind(file: Path, rng: random.Random) -> None:
    """Put something there that is no regular file."""
    file.unlink()
    rng.choice((file.mkdir, lambda: os.mkfifo(file), lambda: file.symlink_to(file), file.touch))()


ALL = KINDS | SLOW
CONTENTS: tuple[Callable[[bytes, random.Random], bytes], ...] = (
    *(truncated, flipped, other_header, huge_size, other_word, other_word, repeated),
)


def damage(folder: Path, seed: int) -> str:
    """Change one of the files; return what was done."""
    rng = random.Random(seed)
    file = rng.choice(sorted(path for path in folder.rglob("*") if path.is_file()))
    if rng.random() < 0.1:
        other_kind(file, rng)
        return f"seed {seed}, {file}: no regular file"
    if file.suffix in (".npy", ".npz") and rng.random() < 0.5:
        other_array(file, rng)
        return f"seed {seed}, {file}: another array"
    change = rng.choice(CONTENTS)
    file.write_bytes(change(file.read_bytes(), rng))
    return f"seed {seed}, {file}: {change.__name__}"


def attempt(kind: str, seed: int) -> str:
    """Read damaged files; return how that ended where it was not in one line."""
    with tempfile.TemporaryDirectory() as place, warnings.catch_warnings():
        warnings.simplefilter("ignore")
        folder = Path(place, "given")
        folder.mkdir()
        ALL[kind].write(folder)
        done = damage(folder, seed)
        try:
            ALL[kind].read(folder)
        except (ValueError, OSError, ConfigError) as error:
            return "" if len(str(error).splitlines()) == 1 else f"{done}: lines {str(error)!r}"
        except Exception as error:
            return f"{done}: {type(error).__name__} {error}"
        return ""


@pytest.mark.extended
@pytest.mark.parametrize("kind", ALL)
def test_undamaged_files_are_read(kind, tmp_path):
    ALL[kind].write(tmp_path)
    ALL[kind].read(tmp_path)


@pytest.mark.extended
@pytest.mark.parametrize("kind", KINDS)
def test_damaged_files_end_in_one_line(kind):
    assert not [found for seed in range(12) if (found := attempt(kind, seed))]


def bomb(folder: Path) -> None:
    (folder / "d.gz").write_bytes(gzip.compress(bytes(10**6)))


def large_archive(folder: Path) -> None:
    """Declare a member of 2 GB in the archive's directory."""
    np.savez_compressed(folder / "d.npz", x_train=np.zeros(9), y_train=np.zeros(9))
    content = bytearray((folder / "d.npz").read_bytes())
    size = content.index(b"PK\1\2") + 24
    content[size : size + 4] = (2 * 10**9).to_bytes(4, "little")
    (folder / "d.npz").write_bytes(content)


def pipe(folder: Path) -> None:
    pictures(folder)
    os.mkfifo(folder / "n01/pipe.png")


def circle(folder: Path) -> None:
    pictures(folder)
    for name in ("a", "b"):
        (folder / "n01" / name).symlink_to(folder / "n01")


def postscript(folder: Path) -> None:
    pictures(folder)
    Image.new("RGB", (4, 4)).save(folder / "n01/0.png", "EPS")


def nested_types(folder: Path) -> None:
    finished(folder)
    (folder / "run/summary.json").write_text('{"seed": [0]}')


NAMED: dict[str, tuple[Callable[[Path], None], Callable[[Path], Any], str]] = {
    "gzip": (bomb, lambda at: data.text(at / "d.gz"), "1003 bytes.*; if .* unpack it: gunzip"),
    "npz": (large_archive, lambda at: data.npz(at / "d.npz"), "if .* write it with numpy.savez"),
    "pipe": (pipe, data.imagefolder, "pipe.png is no regular file but"),
    "links in a circle": (circle, data.imagefolder, "n01 already contains; delete the link"),
    "PostScript": (postscript, data.imagefolder, "cannot identify image file"),
    "index": (
        text("d", "1 1:1\n2 1000000000:1\n"),
        lambda at: data.libsvm(at / "d"),
        "set dataset.num_features=1000000000",
    ),
    "complex graph": (
        lambda at: np.save(at / "w.npy", np.eye(3) * 1j),
        partial(mix, "w.npy"),
        "complex128",
    ),
    "summary": (nested_types, show, r"summary.json as the summary of a run \(seed is \[0\]\)"),
}


@pytest.mark.parametrize("name", NAMED)
def test_what_would_hang_or_fill_the_memory_is_named(name, tmp_path, monkeypatch):
    monkeypatch.setattr(reading, "SMALL_TEXT_BYTES", 10**5)
    write, read, message = NAMED[name]
    write(tmp_path)
    with pytest.raises(ValueError, match=message) as error:
        read(tmp_path)
    assert len(str(error.value).splitlines()) == 1


@pytest.mark.extended
@pytest.mark.parametrize("name", ["summary.json", "metrics.csv", "SHA256SUMS"])
def test_a_pipe_in_a_run_folder_is_named(name, tmp_path):
    finished(tmp_path)
    (tmp_path / "run" / name).unlink(missing_ok=True)
    os.mkfifo(tmp_path / "run" / name)
    with pytest.raises(ValueError, match=f"{name} is no regular file"):
        show(tmp_path)


@pytest.mark.extended
@pytest.mark.parametrize("read", [load_ledger, load_predictions])
def test_a_pipe_is_not_opened_as_an_archive(read, tmp_path):
    os.mkfifo(tmp_path / "a.npz")
    with pytest.raises(ValueError, match=r"a\.npz is no regular file"):
        read(tmp_path / "a.npz")


@pytest.mark.extended
def test_a_pipe_as_the_origin_of_an_unfinished_run_is_named(tmp_path):
    os.mkfifo(tmp_path / "origin.json")
    with pytest.raises(ValueError, match=r"origin\.json is no regular file"):
        predict(tmp_path, "new.csv")


@pytest.mark.extended
def test_a_pipe_as_the_configuration_of_a_run_is_not_opened_to_resume(tmp_path):
    (tmp_path / ".hydra").mkdir()
    for name in ("config.yaml", "hydra.yaml"):
        os.mkfifo(tmp_path / ".hydra" / name)
    command = [sys.executable, "-m", "fedlocal", f"resume={tmp_path}"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert done.returncode == 2
    assert "hydra.yaml is no regular file" in done.stderr


def test_a_ledger_is_read_from_a_path_given_as_text(tmp_path):
    finished(tmp_path)
    path = tmp_path / "run/ledger.npz"
    assert len(load_ledger(str(path)).records) == len(load_ledger(path).records) > 0


READERS = {"text": data.text, "text_csv": data.text_csv, "libsvm": data.libsvm}


@pytest.mark.parametrize("reader", READERS)
def test_a_file_larger_than_the_memory_is_refused_at_once(reader, tmp_path):
    with (tmp_path / "huge").open("wb") as file:
        file.truncate(9 * 10**11)
    with pytest.raises(ValueError) as error:
        READERS[reader](tmp_path / "huge")
    assert re.search(r"huge has 900(\.0)? GB, .* memory", str(error.value))


def test_what_needs_less_memory_is_named(tmp_path, monkeypatch):
    def fail(*_: Any) -> None:
        raise MemoryError

    text("play", "A:\nTo be or not to be.\n")(tmp_path)
    monkeypatch.setattr(characters, "_make_sliding_windows", fail)
    with pytest.raises(ValueError, match=r"fits into memory; a larger dataset\.stride needs less"):
        data.text(tmp_path / "play", 4)


def search(kind: str, count: int) -> None:
    """Try so many files, each with 20 seconds of one core and 3 GB more than the start takes."""
    import resource

    ALL[kind].write(Path(tempfile.mkdtemp()))
    taken = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (taken + 3 * 10**9,) * 2)
    for seed in range(count):
        used = int(sum(resource.getrusage(resource.RUSAGE_SELF)[:2]))
        resource.setrlimit(resource.RLIMIT_CPU, (used + 20, resource.RLIM_INFINITY))
        print(f"began {seed}", flush=True)
        if found := attempt(kind, seed):
            print(found, flush=True)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ALL)
def test_thousands_of_damaged_files_end_in_one_line(kind):
    """In a process of their own, which ends where a file takes more than its share."""
    count = FUZZ * (50 if kind in SLOW else 500)
    call = f"from tests.data.test_hostile_files import search; search({kind!r}, {count})"
    command = [sys.executable, "-c", call]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=600 * FUZZ)
    lines = ended.stdout.splitlines()
    assert ended.returncode == 0, (lines[-1:], ended.stderr[-500:])
    assert not [line for line in lines if not line.startswith("began")]
