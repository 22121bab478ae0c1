"""Select the folders of a plan that a report shows, and list the settings that it gives them."""

from collections.abc import Iterable, Mapping
from pathlib import Path

from fedlocal.report.plan import LENGTH_KEYS, Cell, Plan, load_plan
from fedlocal.report.settings import Settings, format_setting_value
from fedlocal.settings.overrides import override_key
from fedlocal.utils.files.run_layout import SWEEP

# The plan of each sweep, by its folder.
type Plans = Mapping[Path, Plan]

# The metrics at which a goal aims by default.
_ACCURACIES = ("test_accuracy", "client_accuracy_mean")


def load_plans(run_folders: Iterable[Path]) -> dict[Path, Plan]:
    """Return the plans of the sweeps to which some folders belong."""
    # Any other parent may hold a plan.json of the user's.
    in_sweeps = (x for x in run_folders if x.name.isdecimal() or (x.parent / SWEEP).is_file())
    parents = dict.fromkeys(one.parent for one in in_sweeps)
    return {parent: plan for parent in parents if (plan := load_plan(parent)) is not None}


def lacks_choice(plan: Plan, cell: Cell) -> bool:
    """Return whether a cell still waits for its tuned values."""
    return bool(plan.tuned) and cell.choice is None


def rank_shown_runs(plan: Plan) -> dict[str, int]:
    """Return the place of each folder that reports show, by its name.

    A tuned sweep has the order of its cells, since its numbers follow the order of the choices.
    """
    finals = (x for cell in plan.cells if not lacks_choice(plan, cell) for x in cell.final_runs)
    numbers = dict.fromkeys([*finals, *plan.kept])
    return {str(number): at if plan.tuned else number for at, number in enumerate(numbers)}


def list_studied_keys(plan: Plan) -> list[str]:
    """Return the keys that a plan tunes, and those to which its blocks give several values."""
    tuned = (key for cell in plan.cells for one in cell.candidates for key in one.values)
    values = dict[str, set[str | None]]()
    for block in plan.blocks:
        for key, some in block.values.items():
            values.setdefault(override_key(key), set()).update(some)
    return [*dict.fromkeys([*plan.tuned, *tuned, *(key for key in values if len(values[key]) > 1)])]


def has_several_lengths(plan: Plan) -> bool:
    """Return whether two cells of a plan differ only in their length."""
    cells = {frozenset(cell.overrides) for cell in plan.cells}
    others = {frozenset(x for x in cell if override_key(x) not in LENGTH_KEYS) for cell in cells}
    return len(others) < len(cells)


def describe_late_goal(plan: Plan, own_metric: str) -> Settings:
    """Return the settings by which a run reads a target that was added to its sweep later."""
    if not plan.target:
        return {}
    accuracy = own_metric if own_metric in _ACCURACIES else _ACCURACIES[0]
    stated = {key: value for key, value in plan.target.items() if value is not None}
    goal = {"metric": accuracy, "mode": "auto", **stated, "stop": False}
    return {f"goal.{key}": format_setting_value(value) for key, value in goal.items()}
