"""The plan of a grid sweep: what its commands have asked for, and which folder holds each job.

A command writes it before the first job. Launching, reuse, tuning and reports all read it.
"""

import json
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from fedlocal.migrations import FORMAT, read_stored
from fedlocal.migrations.sweeps import derive_plan
from fedlocal.report.choices import Choice, Criterion, Trial
from fedlocal.settings.overrides import is_under_any_key, override_key
from fedlocal.settings.per_strategy import get_setting_key, parse_strategy_setting
from fedlocal.utils.files.reading import wrap_parse_errors
from fedlocal.utils.files.run_layout import PLAN, TUNING
from fedlocal.utils.files.writing import write_atomically

# The keys with which a command states how long its runs are.
LENGTH_KEYS = ("rounds", "steps")
_STATED_ENDS = (*LENGTH_KEYS, "stop_at_steps", "goal")


@dataclass
class Block:
    """A grid, which has a job for every combination of its values.

    Attributes:
        values: The values of each key, as in an override. None leaves the key unstated.
        inherited: The keys that have only the values of the experiment's own grid.
    """

    values: dict[str, list[str | None]]
    inherited: list[str] = field(default_factory=list)

    def format_command(self) -> list[str]:
        """Return the overrides of the grid, without the jobs that leave a key unstated."""
        stated = {key: [*filter(None, texts)] for key, texts in self.values.items()}
        return [
            f"{key}={','.join(x)}" for key, x in stated.items() if x and key not in self.inherited
        ]


@dataclass
class PlannedJob:
    """The job of a numbered folder.

    Attributes:
        overrides: Its overrides.
        spellings: The forms in which the grids list it, each without what a resume may change.
        defaults: For the swept keys that it leaves to the user's own function, their defaults.
        continues: The overrides that ended the shorter run which it extends, if any.
    """

    overrides: list[str]
    spellings: list[list[str]] = field(default_factory=list)
    defaults: dict[str, Any] = field(default_factory=dict)
    continues: list[str] | None = None

    def is_served_by(self, overrides: Sequence[str], is_finished: bool) -> bool:
        """Return whether a run ends where this job does; `resume=DIR/0` may have moved that."""
        forms = [self.overrides]
        if self.continues is not None and not is_finished:
            forms.append(self.continues)
        # A run stores the values of references, and its own settings of `per_strategy` twice.
        given = self.overrides
        unknown = {get_setting_key(x) for x in given if "${" in x or parse_strategy_setting(x)}

        def select_ends(job: Sequence[str]) -> set[str]:
            ends = (one for one in job if is_under_any_key(override_key(one), _STATED_ENDS))
            return {one.lstrip("+") for one in ends if override_key(one) not in unknown}

        return not given or select_ends(overrides) in map(select_ends, forms)


@dataclass
class Candidate:
    """One combination of the tuned values in a cell.

    Attributes:
        values: The text of each tuned key; empty without `tune=`.
        tuning_runs: The numbers of its tuning jobs; none if it is the cell's only candidate.
        final_runs: The numbers of its jobs with the stated seeds. They get one when it is chosen.
    """

    values: dict[str, str]
    tuning_runs: list[int] = field(default_factory=list)
    final_runs: list[int] = field(default_factory=list)


@dataclass
class Cell:
    """The jobs that differ only in the tuned keys and the seed.

    Attributes:
        overrides: The overrides that they share.
        candidates: Its candidates, in the order of their values.
        choice: The results of the candidates, in the same order; None until all of them have one.
        metric: The validation metric that decides; None for the accuracy, or else the loss.
        final_runs: The numbers of the jobs with the chosen values, which reports show.
    """

    overrides: list[str]
    candidates: list[Candidate]
    choice: Choice | None = None
    metric: str | None = None
    final_runs: list[int] = field(default_factory=list)

    @property
    def tuning_runs(self) -> list[int]:
        """The numbers of the jobs that decide."""
        return sorted({number for one in self.candidates for number in one.tuning_runs})

    def select(self, choice: Choice | None) -> None:
        """Take a choice among the candidates, and the final runs of the winner."""
        winner = choice and self.candidates[choice.trials.index(choice.best)]
        self.choice, self.final_runs = choice, winner.final_runs if winner else []


@dataclass
class Project:
    """The folder from which a sweep takes its code, data and option files.

    Attributes:
        root: Its absolute path at the last command.
        inside: The path of the sweep in it; None if the sweep lies outside.
        files: A digest of each of its files that the jobs name, by the relative path.
    """

    root: str
    inside: str | None = None
    files: dict[str, str] = field(default_factory=dict)


@dataclass
class Plan:
    """The content of plan.json.

    Attributes:
        project: The sweep's project.
        hydra: The overrides of Hydra, such as the launcher.
        blocks: The grids that make up the sweep.
        tuned: The tuned keys.
        tune_seeds: The number of seeds on which they are tuned.
        target: The `metric`, `mode` and `target` of a goal that was added later. No job gets it:
            choices and reports read it from the curves.
        intervals: For each length, as in "steps=120", the one whose default interval of
            evaluations it takes. That is an earlier length if it may extend the runs of one.
        jobs: All jobs that have ever had a folder, by its number.
        cells: The cells of the blocks, whose final runs reports show.
        kept: The numbers of further runs that reports show, and that no command computes.
        command: The last command of a sweep that had no plan, until a resume adds its grid.
    """

    project: Project
    hydra: list[str] = field(default_factory=list)
    blocks: list[Block] = field(default_factory=list)
    tuned: list[str] = field(default_factory=list)
    tune_seeds: int = 0
    target: dict[str, Any] = field(default_factory=dict)
    intervals: dict[str, str] = field(default_factory=dict)
    jobs: dict[int, PlannedJob] = field(default_factory=dict)
    cells: list[Cell] = field(default_factory=list)
    kept: list[int] = field(default_factory=list)
    command: list[str] | None = None

    def replace_cells(self, cells: list[Cell]) -> None:
        """Take the cells of the blocks. An earlier cell stays if all its final runs are kept."""
        own = (one.final_runs for cell in cells for one in cell.candidates)
        kept = {*self.kept}.difference(*own)
        earlier = [one for one in self.cells if self.tuned and set() < {*one.final_runs} <= kept]
        self.cells = [*earlier, *cells]
        shown = [x for one in earlier for x in one.final_runs] if self.tuned else self.kept
        self.kept = [number for number in dict.fromkeys(shown) if number in kept]


def format_length(overrides: Iterable[str]) -> str:
    """Return the length that a job states.

    >>> format_length(["steps=60", "H=5", "rounds=9"]), format_length(["H=5"])
    ('rounds=9 steps=60', '')
    """
    stated = {override_key(one): one.partition("=")[2] for one in overrides}
    return " ".join(f"{key}={stated[key]}" for key in LENGTH_KEYS if key in stated)


def load_plan(sweep_folder: Path, is_grid: bool = False) -> Plan | None:
    """Return the plan of a grid sweep with numbered jobs; None for any other folder.

    With `is_grid`, every folder has one, since such a sweep is about to use its runs.
    """
    path = sweep_folder / PLAN
    with wrap_parse_errors(path, "the plan of a sweep", "restore it, or remove it and resume"):
        stored = read_stored("plan", path) if path.is_file() else derive_plan(sweep_folder, is_grid)
        if stored is None:
            return None
        parts = {
            "project": Project(**stored["project"]),
            "blocks": [Block(**one) for one in stored["blocks"]],
            "jobs": {int(number): PlannedJob(**one) for number, one in stored["jobs"].items()},
            "cells": [_parse_cell(**one) for one in stored["cells"]],
        }
        return Plan(**stored | parts)


def _parse_cell(candidates: list[Any], choice: Any, **others: Any) -> Cell:
    if choice is not None:
        criterion = choice["criterion"] and Criterion(**choice["criterion"])
        choice = Choice([Trial(**one) for one in choice["trials"]], criterion)
    return Cell(candidates=[Candidate(**one) for one in candidates], choice=choice, **others)


def save_plan(sweep_folder: Path, plan: Plan) -> None:
    """Write a plan, and for a tuned sweep its choices in the documented form of tuning.json."""
    _write_json(sweep_folder / PLAN, asdict(plan))
    if plan.tuned:
        names = "overrides", "choice", "tuning_runs", "final_runs"
        decided = (cell for cell in plan.cells if cell.choice is not None)
        cells = [{name: getattr(cell, name) for name in names} for cell in decided]
        _write_json(sweep_folder / TUNING, {"keys": plan.tuned, "cells": cells})


def _write_json(path: Path, content: dict[str, Any]) -> None:
    write_atomically(path, json.dumps({"format": FORMAT} | _to_plain(content), indent=1) + "\n")


def _to_plain(value: Any) -> Any:
    if hasattr(value, "_asdict"):
        value = value._asdict()
    if isinstance(value, dict):
        return {key: _to_plain(one) for key, one in value.items()}
    return [*map(_to_plain, value)] if isinstance(value, list) else value
