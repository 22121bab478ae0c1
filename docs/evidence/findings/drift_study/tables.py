"""The tables of drift_by_depth.md, from the stored runs."""

from collections.abc import Callable
from functools import cache, partial

import pandas as pd
from claims import format_table
from verdicts import compute_interval

from drift_study import protocol
from drift_study.protocol import METHODS, REPORTED_SEEDS, TASKS, Setting
from drift_study.records import Key, read_records

# The second method of a pair is subtracted from the first.
PAIRS = (
    ("vrl", "fedavg"),
    ("two_bit_vrl", "two_bit_fedavg"),
    ("top_vrl", "two_bit_vrl"),
    ("leak", "two_bit_fedavg"),
)
_read_records = cache(read_records)


def find_tuned_setting(task: str, method: str) -> Setting:
    """Return the best setting of the stored runs."""
    records = _read_records(task)
    setting, _ = protocol.tune_method(
        METHODS[method], lambda one, seed: records[Key(method, one, seed)].validation_accuracy
    )
    return setting


def read_reported_runs(task: str, method: str, is_tuned: bool) -> pd.DataFrame:
    """Return the records of the reported seeds, at the tuned or the common setting."""
    common = protocol.get_common_setting(METHODS[method])
    setting = find_tuned_setting(task, method) if is_tuned else common
    records = [_read_records(task)[Key(method, setting, seed)] for seed in REPORTED_SEEDS]
    return pd.DataFrame(records, index=REPORTED_SEEDS)


def format_accuracy(task: str, method: str, is_tuned: bool) -> str:
    """Return the mean test accuracy in percent, with its deviation."""
    percent = 100 * read_reported_runs(task, method, is_tuned).test_accuracy
    return f"{percent.mean():.1f} ± {percent.std():.1f}"


def format_difference(task: str, pair: tuple[str, str], is_tuned: bool) -> str:
    """Return a paired difference in points with its interval, in bold if that excludes 0."""
    sides = (100 * read_reported_runs(task, method, is_tuned).test_accuracy for method in pair)
    mean, low, high = compute_interval(*sides)
    mark = "**" * bool(low > 0 or high < 0)
    return f"{mark}{mean:+.1f}{mark} ({low:.2f} to {high:.2f})"


def tabulate_results(is_tuned: bool) -> str:
    """Return FedAvg's accuracies, the paired differences and the runs that diverged."""
    header = ["task", "FedAvg", *(" - ".join(METHODS[one].label for one in pair) for pair in PAIRS)]
    rows = [
        [
            TASKS[task].label,
            format_accuracy(task, "fedavg", is_tuned),
            *(format_difference(task, pair, is_tuned) for pair in PAIRS),
        ]
        for task in TASKS
    ]
    return "\n".join([*format_table(header, rows), "", list_diverged_runs(is_tuned)])


def list_diverged_runs(is_tuned: bool) -> str:
    """Return a sentence with the reported runs that diverged."""
    names = [
        f"{METHODS[method].label} on {TASKS[task].label}, seed {seed}"
        for task in TASKS
        for method in METHODS
        for seed, number in read_reported_runs(task, method, is_tuned).diverged_in_round.items()
        if number
    ]
    return f"Diverged: {'; '.join(names)}." if names else "None of these runs diverged."


def tabulate_costs() -> str:
    """Return each method's bytes and divergence in tuning, and the CPU time of the study."""
    columns = list[list[str]]()
    for method in METHODS:
        shares = [
            read_reported_runs(task, method, False).megabytes.mean()
            / read_reported_runs(task, "fedavg", False).megabytes.mean()
            for task in TASKS
        ]
        diverged = [
            bool(record.diverged_in_round)
            for task in TASKS
            for key, record in _read_records(task).items()
            if key.method == method and key.seed in protocol.TUNING_SEEDS
        ]
        span = dict.fromkeys(f"{share:.2f}" for share in (min(shares), max(shares)))
        columns.append([" to ".join(span), f"{sum(diverged)} of {len(diverged)}"])
    labels = ["bytes, relative to FedAvg", "tuning runs that diverged"]
    header = ["all tasks", *(method.label for method in METHODS.values())]
    table = "\n".join(format_table(header, zip(labels, *columns, strict=True)))
    seconds = [record.cpu_seconds for task in TASKS for record in _read_records(task).values()]
    return f"{table}\n\nAll {len(seconds):,} runs took {sum(seconds) / 3600:.1f} CPU hours."


# The generated parts of the page, by the names in their markers.
PARTS: dict[str, Callable[[], str]] = {
    "common_rate": partial(tabulate_results, is_tuned=False),
    "tuned_rate": partial(tabulate_results, is_tuned=True),
    "study_costs": tabulate_costs,
}
