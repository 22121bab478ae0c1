"""Planned sweeps without a command: their plans, and the folders of the jobs that have a result."""

from pathlib import Path

import pandas as pd

from fedlocal.report.analysis.tuning import choose_candidate
from fedlocal.report.plan import Candidate, Cell, Plan, PlannedJob, Project, save_plan
from tests.support.report.folders import amended, run_folder


class HandMadeSweep:
    """A sweep to which a test adds jobs and cells; `save` writes its plan."""

    def __init__(self, folder: Path, **entries) -> None:
        self.folder = folder
        self.plan = Plan(Project(str(folder.parent)), **entries)

    def add_job(self, settings: str, curve=(0.5, 0.8, 0.9)) -> int:
        """Return the number of a new job, whose run has these accuracies; None starts none."""
        number = len(self.plan.jobs)
        overrides = settings.split()
        self.plan.jobs[number] = PlannedJob(overrides)
        if curve is not None:
            stated = dict(one.split("=") for one in overrides)
            choices = {"strategy": stated.pop("strategy", "a")}
            folder = run_folder(
                self.folder / str(number),
                *(f"{key}={value}" for key, value in stated.items()),
                accuracies=curve,
                config={"strategy": {"_target_": f"strategies.{choices['strategy']}"}},
                choices=choices,
                columns={"validation_accuracy": curve},
            )
            amended(folder, overrides=overrides)
        return number

    def add_cell(self, settings: str, *curves) -> Cell:
        """Add an untuned cell with a seed for each curve."""
        numbers = [self.add_job(f"{settings} seed={at}", one) for at, one in enumerate(curves)]
        self.plan.cells.append(
            Cell(settings.split(), [Candidate({}, [], numbers)], None, None, numbers)
        )
        return self.plan.cells[-1]

    def add_tuned_cell(self, settings: str, curves, finals) -> Cell:
        """Add a cell with a tuning run for each rate of `curves`, and final runs for `finals`."""
        cell = Cell(settings.split(), [])
        for lr, curve in curves.items():
            tuning = [self.add_job(f"{settings} lr={lr} seed=1000000", curve)]
            final = [self.add_job(f"{settings} lr={lr} seed=0", finals[lr])] if lr in finals else []
            cell.candidates.append(Candidate({"lr": str(lr)}, tuning, final))
        self.plan.tuned = ["lr"]
        self.plan.cells.append(cell)
        if None not in curves.values():
            cell.choice = choose_candidate(self.folder, self.plan, cell)
            cell.final_runs = cell.candidates[cell.choice.trials.index(cell.choice.best)].final_runs
        return cell

    def save(self) -> str:
        """Write the plan, and return the folder."""
        save_plan(self.folder, self.plan)
        return str(self.folder)


def read_columns(file: Path | str, keys: str) -> list[str]:
    """Return each row of a .csv file as the texts of some columns, joined by commas."""
    frame = pd.read_csv(file, dtype=str, keep_default_na=False)
    return [",".join(row) for row in frame[keys.split()].to_numpy()]
