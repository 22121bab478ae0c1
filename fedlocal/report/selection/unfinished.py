"""Runs that were interrupted or stopped, or are still running, with their rounds so far."""

import shlex
from contextlib import suppress
from math import isfinite
from pathlib import Path
from typing import Any

from fedlocal.migrations import read_stored
from fedlocal.migrations.results import list_unfinished_rules
from fedlocal.report.runs import (
    FinishedRun,
    add_settings,
    build_run_labels,
    create_run,
    find_folders_containing,
    is_unfinished,
    note_unfinished_runs,
    parse_metrics_csv,
    read_hydra_yaml,
    read_run,
    read_runs,
)
from fedlocal.report.settings import UNFINISHED
from fedlocal.runs.record.record import load_record
from fedlocal.utils.files.reading import read_text, wrap_parse_errors
from fedlocal.utils.files.run_layout import METRICS_CSV, ORIGIN, SITES, SUMMARY
from fedlocal.utils.flat_config import flatten
from fedlocal.utils.run_warnings import suppress_warnings


def read_all_runs(folders: list[Path]) -> tuple[list[FinishedRun], list[str]]:
    """Return (all runs in or below the folders, notes on those that are unfinished).

    An unfinished run has the setting `unfinished`, which keeps it apart from the finished ones.

    Raises:
        ValueError: No run has completed a round, or the files of a finished run are damaged.
    """
    run_folders = find_folders_containing(folders, SUMMARY, ORIGIN)
    unfinished = dict[Path, FinishedRun]()
    without_rounds = list[Path]()
    notes = list[str]()
    for folder in (one for one in run_folders if not (one / SUMMARY).exists()):
        try:
            if (run := _read_unfinished_run(folder)) is None:
                without_rounds.append(folder)
            else:
                unfinished[folder] = run
        except ValueError as error:
            if len(run_folders) == 1:
                raise
            notes.append(f"not finished, and left out: {error}")
    notes += note_unfinished_runs(without_rounds)
    if not unfinished:
        return read_runs(folders), notes
    shown = [one for one in run_folders if one in unfinished or (one / SUMMARY).exists()]
    runs = [
        unfinished[one]._replace(label=label) if one in unfinished else read_run(one, label)
        for one, label in zip(shown, build_run_labels(shown), strict=True)
    ]
    first = next(filter(is_unfinished, runs))
    more = f" and {len(unfinished) - 1} more" * (len(unfinished) > 1)
    is_deployed = any((folder / SITES).exists() for folder in unfinished)
    remedy = "repeating their commands" if is_deployed else "fedlocal resume=DIR"
    note = (
        f"unfinished, and shown up to the last round so far: run {first.label}{more}; such runs are"
        f" neither averaged nor compared with finished ones, and {remedy} continues them"
    )
    return runs, [note, *notes]


def _read_unfinished_run(folder: Path) -> FinishedRun | None:
    """Read a run with the latest value of each metric as its summary; None without a round."""
    path = folder / METRICS_CSV
    text = read_text(path) if path.exists() else ""
    # A process that was killed, or is still writing, may leave a part of a row.
    rows = parse_metrics_csv(path, text[: text.rfind("\n") + 1])
    if not rows:
        return None
    last = {key: value for row in rows for key, value in row.items() if value is not None}
    metrics = {key: value for key, value in last.items() if isfinite(value) or key == "epsilon"}
    with wrap_parse_errors(folder / ORIGIN, "the origin of a run"):
        run = create_run(folder, folder.name, rows, metrics | _rebuild_summary_settings(folder))
    return add_settings(run, {UNFINISHED: f"round {rows[-1]['round']}"})


def _rebuild_summary_settings(folder: Path) -> dict[str, Any]:
    """Return the settings of a run's summary, from the files that it wrote at its start."""
    origin = read_stored("origin", folder / ORIGIN)
    config = origin["config"]
    overrides = [*map(str, origin["overrides"])]
    folds, fold, site = (config["dataset"].get(key) for key in ("folds", "fold", "held_out"))
    return {
        "seed": int(config["seed"]),
        "overrides": overrides,
        "choices": _read_hydra_group_choices(folder, overrides, config),
        "config": config,
        "superseded_rules": list_unfinished_rules(origin, load_record(folder)),
        **({"cross_validation": {"fold": int(fold or 0)}} if folds else {}),
        **({} if site is None else {"held_out": str(site)}),
    }


def _read_hydra_group_choices(
    folder: Path, overrides: list[str], config: dict[str, Any]
) -> dict[str, str]:
    """Return the option of each config group; `overrides` take precedence over Hydra's record."""
    prefix = "hydra.runtime.choices."
    recorded = {
        key.removeprefix(prefix): value
        for key, value in flatten(read_hydra_yaml(folder, "hydra") or {}).items()
        if key.startswith(prefix) and value
    }
    if not recorded and (folder / SITES).exists():
        # These import Hydra and torch, which other reports do not need.
        from fedlocal.settings.compose import compose
        from fedlocal.settings.errors import ConfigError

        # A deployment has no such file. Its app's own options may not be here.
        with suppress(ConfigError), suppress_warnings():
            recorded = compose(shlex.join(overrides)).choices
    pairs = (one.lstrip("+").partition("=")[::2] for one in overrides)
    return recorded | {key: value for key, value in pairs if isinstance(config.get(key), dict)}
