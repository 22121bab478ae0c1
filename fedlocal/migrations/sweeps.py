"""Give a grid sweep from before 0.12 a plan, from its runs, its last command and tuning.json."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import yaml

from fedlocal.migrations import read_stored, upgrade
from fedlocal.utils.files.reading import read_text, wrap_parse_errors
from fedlocal.utils.files.run_layout import ORIGIN, SUMMARY, SWEEP, TUNING
from fedlocal.utils.text import is_number

Content = dict[str, Any]

_GRID_SWEEPERS = ("BasicSweeper", "GridSweeper", "run_grid_sweep")


def derive_plan(folder: Path) -> Content | None:
    """Return a plan whose reports show what those of the sweep did; None if it needs none.

    It has no blocks yet, since only a command can expand the stored one.
    """
    if not (path := folder / SWEEP).is_file():
        return None
    with wrap_parse_errors(path, "Hydra's record of a run", "start the sweep again"):
        hydra = yaml.load(read_text(path), getattr(yaml, "CSafeLoader", yaml.SafeLoader))["hydra"]
        is_grid = hydra["sweeper"]["_target_"].endswith(_GRID_SWEEPERS)
        if not is_grid or hydra["sweep"]["subdir"] != "${hydra.job.num}":
            return None
        stored_format = hydra.get("callbacks", {}).get("table", {}).get("format", 1)
        task = {"format": stored_format, "overrides": [*map(str, hydra["overrides"]["task"])]}
        command = upgrade("command", task, path)["overrides"]
        root = str(hydra["runtime"]["cwd"])
    runs = (one for one in folder.iterdir() if one.name.isdecimal())
    found = {
        int(one.name): one for one in runs if any((one / x).exists() for x in (ORIGIN, SUMMARY))
    }
    jobs = {number: {"overrides": _read_overrides(found[number])} for number in sorted(found)}
    plan = {"project": {"root": root}, "command": command, "blocks": [], "jobs": jobs}
    if not (path := folder / TUNING).is_file():
        return plan | {"cells": [], "kept": [*jobs]}
    with wrap_parse_errors(path, "the record of a tuning", "remove it, and resume the sweep"):
        tuning = read_stored("tuning", path)
        cells = [_derive_cell(one, jobs) for one in tuning["cells"]]
        return plan | {"tuned": tuning["keys"], "cells": cells}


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
