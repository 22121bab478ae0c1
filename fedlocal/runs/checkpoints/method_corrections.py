"""Warn if later bug fixes may change a stored run of a `fedlocal.Method` when it resumes."""

from math import isfinite

from fedlocal._compat.later_fields import list_fields_ignored_in_0_6
from fedlocal.methods.method import overrides_hook
from fedlocal.methods.simulation import MethodSimulation
from fedlocal.rounds.progress import Progress
from fedlocal.runs.checkpoints.data_corrections import is_batching_changed_by_0_7
from fedlocal.runs.checkpoints.model_corrections import (
    CORRECTED_IN,
    can_trigger_legacy_bugs,
    format_0_7_fixes_warning,
)
from fedlocal.utils.formats import parse_major_minor


def list_method_fix_warnings(
    sim: MethodSimulation, saved_version: str | None, completed_rounds: int
) -> list[str]:
    """Return a warning for each later bug fix that may change a resumed `Method` run.

    `saved_version` is the fedlocal version that saved the run after `completed_rounds`, or None for
    a new run. The list is empty unless the run is unfinished, and uses a feature that was fixed.
    """
    if saved_version is None or completed_rounds >= sim.rounds:
        return []
    release = parse_major_minor(saved_version)
    warnings = list[str]()
    if release < CORRECTED_IN and _is_affected_by_0_7_fixes(sim):
        warnings.append(format_0_7_fixes_warning(completed_rounds))
    may_use_loader = overrides_hook(sim.method, "setup_client", "train")
    if release < (0, 9) and completed_rounds and sim.batch_order == "epoch" and may_use_loader:
        warnings.append(
            f"may take other batches from round {completed_rounds + 1} on: before 0.9, a pass over"
            " client.loader() repeated and skipped examples with batch_order=epoch. If the method"
            " makes such passes, run it again in a new folder"
        )
    return warnings


def describe_wrong_best_round(sim: MethodSimulation, saved_progress: Progress) -> list[str]:
    """Return a warning if a checkpoint's best round does not have the best value in its history.

    This happens if the metric was minimized and is now maximized, or the reverse.
    """
    if sim.keep_best is None or saved_progress.best is None:
        return []
    column, mode = sim.keep_best
    values = [
        x for row in saved_progress.history if (x := row.get(column)) is not None and isfinite(x)
    ]
    select_best = max if mode == "max" else min
    if not values or saved_progress.best.value == select_best(values):
        return []
    return [
        f"did not keep the round with the best {column} up to round {len(saved_progress.history)};"
        " only later rounds can replace the kept one, so run it again in a new folder"
    ]


def _is_affected_by_0_7_fixes(sim: MethodSimulation) -> bool:
    """Return whether the bug fixes of version 0.7 may change the results of a `Method` run.

    They concern methods that override the setup, training or aggregation hooks, some kinds of
    batching and augmentation, and models with custom code, changing state or 16-bit parameters.
    """
    if overrides_hook(sim.method, "setup_client", "setup_server", "train", "aggregate"):
        return True
    if is_batching_changed_by_0_7(sim) or list_fields_ignored_in_0_6(sim.data.augment):
        return True
    return can_trigger_legacy_bugs(sim.create_model(0) if sim.model is None else sim.model)
