"""List the warnings that the runs of a report have stored."""

from collections.abc import Sequence

from fedlocal.report.analysis.unequal import abridge_list
from fedlocal.report.runs import FinishedRun
from fedlocal.runs.warnings_file import read_warnings
from fedlocal.utils.plurals import format_count
from fedlocal.utils.run_layout import WARNINGS
from fedlocal.utils.run_warnings import LOG_CATEGORY
from fedlocal.utils.secret_files import uses_differential_privacy

# The ending of a message on the speed of a stacked sweep, which says nothing of its results.
_UNSHARED_BATCH = " do not share a batch"


def list_warnings(runs: Sequence[FinishedRun]) -> list[str]:
    """Return a line for each distinct warning that the runs stored, naming the runs that had it.

    For a run with differential privacy, the texts are withheld and only their number is given.
    """
    labels: dict[str, list[str]] = {}
    for run in runs:
        for text in dict.fromkeys(_describe_warnings(run)):
            labels.setdefault(text, []).append(run.label)

    def name_runs(names: list[str]) -> str:
        if len(names) == len(runs) > 2:
            return "all runs"
        return f"run{'s' * (len(names) > 1)} {abridge_list(names)}"

    return [f"{name_runs(names)}: {text}" for text, names in labels.items()]


def is_private_run(run: FinishedRun) -> bool:
    """Return whether a run, finished or not, uses differential privacy."""
    return bool(run.summary.get("privacy")) or uses_differential_privacy(
        run.summary.get("config") or {}
    )


def _describe_warnings(run: FinishedRun) -> list[str]:
    """Return the text of each stored warning of a run; only their count for a private run."""
    stored = read_warnings(run.folder)
    messages = {text: kind for text, kind in stored.items() if not text.endswith(_UNSHARED_BATCH)}
    if messages and is_private_run(run):
        return [
            f"{format_count(len(messages), 'warning')}, which a private run keeps in {WARNINGS}"
        ]
    return [
        ("" if category == LOG_CATEGORY else f"{category}: ") + text
        for text, category in messages.items()
    ]
