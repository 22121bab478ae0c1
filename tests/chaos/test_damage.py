"""Damaged run folders: the result is right, or one line names the damaged file."""

import os
import random
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from fedlocal.rounds import single_round
from tests.support.forks import SHORT, Ended, fedlocal, report, results, run, warm

pytestmark = pytest.mark.integration

# What happens to a file: its bytes and those of the same file of another run; None removes it.
DAMAGE: dict[str, Callable[[random.Random, bytes, bytes], bytes | None]] = {
    "flipped": lambda draw, old, other: _flipped(old, draw.randrange(max(1, 8 * len(old)))),
    "cut": lambda draw, old, other: old[: draw.randrange(max(1, len(old)))],
    "removed": lambda draw, old, other: None,
    "emptied": lambda draw, old, other: b"",
    "doubled": lambda draw, old, other: old + old,
    "exchanged": lambda draw, old, other: other,
}


def _flipped(content: bytes, bit: int) -> bytes:
    changed = bytearray(content or b"\0")
    changed[bit // 8] ^= 1 << bit % 8
    return bytes(changed)


def damaged(folder: Path, other: Path, draw: random.Random) -> str:
    """Damage one file of a folder and return what was done, its name first."""
    files = sorted(path.relative_to(folder) for path in folder.rglob("*") if path.is_file())
    name, kind = draw.choice(files), draw.choice(sorted(DAMAGE))
    content = DAMAGE[kind](draw, (folder / name).read_bytes(), (other / name).read_bytes())
    if content is None:
        (folder / name).unlink()
    else:
        (folder / name).write_bytes(content)
    return f"{name} {kind}"


@pytest.fixture(scope="module")
def runs(tmp_path_factory) -> Path:
    """A folder with two runs, finished and unfinished."""
    folder = tmp_path_factory.mktemp("runs")
    warm(tmp_path_factory.getbasetemp())
    for name, more in (("one", ()), ("other", ("seed=1", "lr=0.2"))):
        command = (fedlocal, *SHORT, "rounds=6", *more)
        assert run(*command, f"hydra.run.dir={folder}/finished/{name}").code == 0
        assert run(*command, f"hydra.run.dir={folder}/unfinished/{name}", first=stop_early).code
    return folder


def stop_early() -> None:
    """End this process in the fifth round."""
    advance = single_round.run_single_round
    single_round.run_single_round = lambda sim, state: (
        os._exit(1) if state.round_index == 4 else advance(sim, state)
    )


@pytest.mark.parametrize(
    ("seed", "count"),
    [(0, 4), *(pytest.param(seed, 100, marks=pytest.mark.slow) for seed in range(1, 11))],
)
def test_damage_is_named_or_changes_nothing(runs, tmp_path, seed, count):
    draw, folder, silent = random.Random(seed), tmp_path / "run", []
    right = results(runs / "finished/one")
    commands = ((fedlocal, f"resume={folder}"), (report, str(folder)))
    shutil.copytree(runs / "finished/one", folder)
    whole = [run(*command) for command in commands]
    for number in range(count):
        state = draw.choice(["finished", "unfinished"])
        shutil.rmtree(folder)
        shutil.copytree(runs / state / "one", folder)
        done = damaged(folder, runs / state / "other", draw)
        for command, expected in zip(commands, whole, strict=True):
            ended = run(*command)
            if ended != expected and not named(ended, done) and not holds(folder, right):
                silent.append((number, state, done, *ended))
            if state == "unfinished" and ended.code:
                # There is nothing to report on.
                break
    assert not silent, "\n".join(map(str, silent))


def holds(folder: Path, right: tuple[Any, ...]) -> bool:
    """Whether the folder holds these results."""
    try:
        return results(folder) == right
    except OSError, ValueError:
        return False


def named(ended: Ended, done: str) -> bool:
    """Whether the command refused the folder in one line that names the file.

    One of another run is no damaged file: there the line says that the folder holds another run.
    """
    name, kind = done.split()
    said = name in ended.err or (kind == "exchanged" and "holds another run" in ended.err)
    return said and ended.code == 2 and ended.err.count("\n") == 1
