"""Give a grid sweep from before 0.12 a plan, from its runs, its last command and tuning.json."""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import yaml

from fedlocal.migrations import read_stored, upgrade
from fedlocal.utils.files.reading import read_text, wrap_parse_errors
from fedlocal.utils.files.run_layout import ORIGIN, SUMMARY, SWEEP, TUNING
from fedlocal.utils.text import is_number

Content = dict[str, Any]
Job = Sequence[str]

_GRID_SWEEPERS = ("BasicSweeper", "GridSweeper", "run_grid_sweep")
_BASELINES = {"strategy=pooled", "strategy=local_only"}
_TUNING_RUN = "++dataset.validation_only=true"
# A user's strategy is a module and a name, before a key of one or two parts.
_PER_STRATEGY = re.compile(r"^per_strategy\.[\w-]+\.(\w+\.(?=lr=|H=|strategy\.)(?<!strategy\.))?")


def derive_plan(folder: Path, is_grid: bool) -> Content | None:
    """Return a plan whose reports show what those of the sweep did; None if it needs none.

    It has no blocks yet, since only a command can expand the stored one. With `is_grid`, the folder
    gets a plan whatever its last command was.
    """
    root, command = _read_grid_command(folder / SWEEP) or (str(Path.cwd()), None)
    if command is None and not is_grid:
        return None
    runs = (one for one in folder.iterdir() if one.name.isdecimal())
    found = {
        int(one.name): one for one in runs if any((one / x).exists() for x in (ORIGIN, SUMMARY))
    }
    jobs = {number: {"overrides": _read_overrides(found[number])} for number in sorted(found)}
    plan = {"project": {"root": root}, "command": command or [], "blocks": [], "jobs": jobs}
    if not (path := folder / TUNING).is_file():
        return plan | {"cells": [], "kept": [*jobs]}
    with wrap_parse_errors(path, "the record of a tuning", "remove it, and resume the sweep"):
        tuning = read_stored("tuning", path)
        cells = [_derive_cell(one, jobs) for one in tuning["cells"]]
        return plan | {"tuned": tuning["keys"], "cells": cells}


def _read_grid_command(path: Path) -> tuple[str, list[str]] | None:
    """Return the working directory and the overrides in the record of a grid of numbered jobs."""
    if not path.is_file():
        return None
    with wrap_parse_errors(path, "Hydra's record of a run", "start the sweep again"):
        hydra = yaml.load(read_text(path), getattr(yaml, "CSafeLoader", yaml.SafeLoader))["hydra"]
        is_grid = hydra["sweeper"]["_target_"].endswith(_GRID_SWEEPERS)
        if not is_grid or hydra["sweep"]["subdir"] != "${hydra.job.num}":
            return None
        stored_format = hydra.get("callbacks", {}).get("table", {}).get("format", 1)
        task = {"format": stored_format, "overrides": [*map(str, hydra["overrides"]["task"])]}
        return str(hydra["runtime"]["cwd"]), upgrade("command", task, path)["overrides"]


def _read_overrides(run: Path) -> list[str]:
    # Its job and its report say what is damaged.
    with suppress(OSError, ValueError, KeyError, TypeError):
        return [*map(str, read_stored("origin", run / ORIGIN)["overrides"])]
    return []


def _derive_cell(cell: Content, jobs: Mapping[int, Content]) -> Content:
    """Return a cell of tuning.json, which does not say to which candidate a run belongs."""

    def select_runs(kind: str, values: Mapping[str, str]) -> list[int]:
        return [
            number
            for number in cell[kind]
            for overrides in [jobs[number]["overrides"] if number in jobs else ()]
            if {*map(_normalize, overrides)} >= {_normalize(f"{k}={v}") for k, v in values.items()}
        ]

    kinds = "tuning_runs", "final_runs"
    candidates = [
        {"values": trial["values"]} | {kind: select_runs(kind, trial["values"]) for kind in kinds}
        for trial in cell["choice"]["trials"]
    ]
    return {key: cell[key] for key in ("overrides", "choice", "final_runs")} | {
        "candidates": candidates
    }


def _normalize(override: str) -> tuple[str, str | float]:
    """Return the key and the value of an override, so that `lr=1` equals `+lr=1.0`."""
    key, _, value = override.lstrip("+").partition("=")
    text = "" if value == "null" else value.strip("'\"")
    return key, float(text) if is_number(text) else text


def list_earlier_jobs(
    folder: Path, plan: Any, reached: Collection[int | None]
) -> dict[int, list[Job]]:
    """Return the jobs that a derived plan needs besides those of the runs in `reached`.

    They are listed by the reported run that stands for them. In a tuned sweep, they have the values
    of all finished tuning runs, also of those that a later list has replaced.
    """

    def is_tuned(override: str) -> bool:
        key = _PER_STRATEGY.sub("", override.lstrip("+")).partition("=")[0]
        return any(f"{key}.".startswith(f"{one}.") for one in plan.tuned)

    def identify_cell(number: int) -> frozenset[str]:
        return frozenset(x for x in jobs[number] if not (is_tuned(x) or x.startswith("seed=")))

    # A baseline follows from other jobs.
    jobs = {number: _drop_derived(one.overrides) for number, one in plan.jobs.items()}
    jobs = {number: job for number, job in jobs.items() if job and _BASELINES.isdisjoint(job)}
    found = {number: [jobs[number]] for number in plan.kept if number in jobs.keys() - reached}
    trials = dict[frozenset[str], list[int]]()
    for number, job in jobs.items():
        if _TUNING_RUN in job and (folder / str(number) / SUMMARY).exists():
            trials.setdefault(identify_cell(number), []).append(number)
    for cell in plan.cells:
        known = [one for one in cell.tuning_runs if one in jobs]
        tried = trials.get(identify_cell(known[0]), []) if known else []
        for number in (one for one in cell.final_runs if one in jobs):
            others = [x for x in jobs[number] if not is_tuned(x)]
            missed = [x for x in tried if x not in known] if number in reached else [*tried, number]
            if missed:
                found[number] = [[*others, *filter(is_tuned, jobs[one])] for one in missed]
    return found


def _drop_derived(overrides: Job) -> Job:
    """Remove the plain form that a run stores beside each setting of `per_strategy`."""
    plain = {_PER_STRATEGY.sub("", one.lstrip("+")) for one in overrides if "per_strategy." in one}
    return [one for one in overrides if one not in plain]


def merge_into_grids(jobs: Iterable[Job]) -> list[dict[str, list[str | None]]]:
    """Return a few grids that have exactly these jobs.

    >>> merge_into_grids([["H=1", "seed=0"], ["H=1", "seed=1"], ["H=2", "seed=0"]])
    [{'H': ['1', '2'], 'seed': ['0']}, {'H': ['1'], 'seed': ['1']}]
    """
    grids = list[dict[str, list[str | None]]]()
    for job in jobs:
        pairs = (one.partition("=") for one in job)
        grids.append({key: [value or "null"] for key, _, value in pairs})
    for key in dict.fromkeys(key for grid in grids for key in grid):
        merged = dict[object, dict[str, list[str | None]]]()
        for grid in grids:
            others = frozenset((x, x == key or frozenset(texts)) for x, texts in grid.items())
            if (first := merged.setdefault(others, grid)) is not grid and key in grid:
                first[key] = [*dict.fromkeys([*first[key], *grid[key]])]
        grids = [*merged.values()]
    return grids
