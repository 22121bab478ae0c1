"""Notes on runs whose metrics are not comparable because their scoring settings differ."""

from fedlocal.report.overrides import get_run_setting_text
from fedlocal.report.runs import FinishedRun
from fedlocal.report.selection.groups import DATASET_KEYS


def list_scoring_notes(runs: list[FinishedRun]) -> list[str]:
    """Return notes on runs whose metrics are not comparable because they were scored differently.

    The `scoring` settings define the task, such as classification or regression, and any ignored
    target value. They may have changed during a run, or differ between runs on one dataset.
    """
    scored = [run for run in runs if isinstance(run.summary.get("scoring"), dict)]
    changes = [
        f"run {run.label} has another scoring from round {first} on, so its earlier scores are not"
        " comparable; run it again"
        for run in scored
        if (first := run.summary["scoring"].get("first_round", 1)) != 1
    ]
    first_runs: dict[tuple[str, ...], FinishedRun] = {}
    for run in (run for run in scored if run.summary["scoring"].get("task")):
        other = first_runs.setdefault(_get_dataset_settings(run), run)
        if _describe_scored_targets(run) != _describe_scored_targets(other):
            difference = (
                f"run {other.label} scores {_describe_scored_targets(other)}, and run {run.label}"
                f" {_describe_scored_targets(run)}; to compare them, give all runs the same scoring"
            )
            return [*changes, difference]
    return changes


def _get_dataset_settings(run: FinishedRun) -> tuple[str, ...]:
    return tuple(get_run_setting_text(run, key) for key in DATASET_KEYS)


def _describe_scored_targets(run: FinishedRun) -> str:
    """Describe the kind of target that a run scores, such as "classes", and any ignored value.

    The number of logits is omitted, since one logit and two logits give comparable scores.
    """
    scoring = run.summary["scoring"]
    kind = {"regression": "numbers", "multilabel": "several labels"}.get(scoring["task"], "classes")
    ignored = scoring.get("ignore_index")
    # A negative value is never a class.
    if not isinstance(ignored, int) or (ignored < 0 and kind != "numbers"):
        return kind
    return f"{kind} without the target {ignored}"
