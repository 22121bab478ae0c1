"""Notes on the data, scores, times, privacy and stored warnings of a report's runs."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

from fedlocal.migrations.rules import LOST_CLIENTS_RULE
from fedlocal.report.analysis.clocks import has_measured_seconds
from fedlocal.report.names import DisplayNames
from fedlocal.report.runs import FinishedRun, is_unfinished, name_runs
from fedlocal.report.selection.groups import Caveat, has_grown_loss
from fedlocal.report.settings import DATASET_KEYS, STRATEGY, STRATEGY_TARGET, SUPERSEDED_RULES
from fedlocal.runs.warnings_file import read_warnings
from fedlocal.utils.files.run_layout import WARNINGS
from fedlocal.utils.files.writing import uses_differential_privacy
from fedlocal.utils.run_warnings import LOG_CATEGORY
from fedlocal.utils.text import format_count

# In the papers, the workers all-reduce or all-gather their compressed messages.
_DENSE_BROADCAST_STRATEGIES = ("cser", "demo", "power_sgd", "sparse_loco")
# The ending of a message on the speed of a stacked sweep, which says nothing of its results.
_UNSHARED_BATCH = " do not share a batch"


def note_mixed_datasets(runs: Sequence[FinishedRun]) -> Iterator[str]:
    """Yield a note if the runs use several datasets."""
    for key in DATASET_KEYS:
        if len(counts := Counter(run.get_setting(key) for run in runs)) > 1:
            sets = ", ".join(f"{value or 'none'} ({count})" for value, count in counts.items())
            yield (
                f"runs on different data cannot be compared: {sets}; select one dataset with"
                f" --only {key}={next(filter(None, counts))}"
            )
            return


def note_unequal_train_sizes(runs: Sequence[FinishedRun]) -> Iterator[str]:
    """Yield a note if only some runs on the same clients hold out examples for testing."""
    first_by_split = dict[str, tuple[int, FinishedRun]]()
    for run in runs:
        split, weights = map(run.summary.get, ("partition_sha256", "client_weights"))
        if split is None or weights is None:
            continue
        total, other = first_by_split.setdefault(split, (count := round(sum(weights)), run))
        if count != total:
            yield (
                f"run {other.label} trains on {total} examples and run {run.label} on {count} of"
                " the same clients, since clients do not train on their test examples; to compare"
                " the runs, give all runs evaluate.clients=true, or all false"
            )
            return


def note_scoring(runs: Sequence[FinishedRun]) -> Iterator[str]:
    """Yield notes if the scoring changed during a run, or differs between runs on one dataset."""
    scored = [run for run in runs if isinstance(run.summary.get("scoring"), dict)]
    for run in scored:
        if (first := run.summary["scoring"].get("first_round", 1)) != 1:
            yield (
                f"run {run.label} has another scoring from round {first} on, so its earlier scores"
                " are not comparable; run it again"
            )
    first_runs = dict[tuple[str, ...], FinishedRun]()
    for run in (run for run in scored if run.summary["scoring"].get("task")):
        other = first_runs.setdefault((*map(run.get_setting, DATASET_KEYS),), run)
        if _describe_scored_targets(run) != _describe_scored_targets(other):
            yield (
                f"run {other.label} scores {_describe_scored_targets(other)}, and run {run.label}"
                f" {_describe_scored_targets(run)}; to compare them, give all runs the same scoring"
            )
            return


def _describe_scored_targets(run: FinishedRun) -> str:
    """Describe the kind of target and any ignored value; one logit and two give the same scores."""
    scoring = run.summary["scoring"]
    kind = {"regression": "numbers", "multilabel": "several labels"}.get(scoring["task"], "classes")
    ignored = scoring.get("ignore_index")
    # A negative value is never a class.
    if not isinstance(ignored, int) or (ignored < 0 and kind != "numbers"):
        return kind
    return f"{kind} without the target {ignored}"


def note_measured_times(runs: Sequence[FinishedRun]) -> Iterator[str]:
    """Yield a note if the times of some runs were measured instead of simulated."""
    if len(measured := [*filter(has_measured_seconds, runs)]) == len(runs):
        yield "the seconds are not simulated: they were measured in a real order of arrivals"
    elif measured:
        yield (
            f"the seconds cannot be compared: those of {len(measured)} of {len(runs)} runs, such as"
            f" run {measured[0].label}, were measured in a real order of arrivals, and the others"
            " are simulated"
        )


def note_best_rounds(runs: Sequence[FinishedRun]) -> Iterator[str]:
    """Yield a note if a run's scores are not those of its last round."""
    if any(run.summary.get("best_round") for run in runs):
        yield "the scores of a run that selects a best round are those of that round"


def note_free_batches(runs: Sequence[FinishedRun]) -> Iterator[str]:
    """Yield a note if runs with different batch sizes get the same simulated time for a step."""
    runs = [run for run in runs if not has_measured_seconds(run)]
    # The time of a step is for the smallest size of a list.
    lists = (run.get_setting("batch_size").strip("[]").split(",") for run in runs)
    sizes = dict.fromkeys(min(each, key=lambda size: (len(size), size)) for each in lists)
    if len(sizes) > 1 and not any(run.get_setting("clock.seconds_per_example") for run in runs):
        yield (
            f"simulated seconds are the same for a step with batch_size={' and '.join(sizes)}; set"
            " clock.seconds_per_example, or pass --seconds-per-example to fedlocal-report"
        )


def note_grown_losses(runs: Sequence[FinishedRun]) -> Iterator[str]:
    """Yield a note that names the runs which ended far above their first loss."""
    if grown := [*filter(has_grown_loss, runs)]:
        yield f"{Caveat.GROWN_LOSS.mark}: {Caveat.GROWN_LOSS.meaning} in {name_runs(grown)}."


def note_lost_clients(runs: Sequence[FinishedRun]) -> Iterator[str]:
    """Yield a note for each run on Flower that went on without some of its clients."""
    for run in runs:
        if LOST_CLIENTS_RULE in run.summary.get(SUPERSEDED_RULES, ()):
            yield f"run {run.label} lost clients without faults or runtime.min_nodes; repeat it"


def note_update_shares(runs: Sequence[FinishedRun]) -> Iterator[str]:
    """Yield each site's share of the updates for real arrivals, which favor the faster sites."""
    for run in runs:
        sites = [site for site in run.summary.get("sites", ()) if "update_share" in site]
        if sites and has_measured_seconds(run):
            shares = (f"site {one['name']} sent {100 * one['update_share']:.3g}%" for one in sites)
            yield f"shares of the updates in run {run.label}: {', '.join(shares)}"


def note_dense_broadcasts(runs: Sequence[FinishedRun], names: DisplayNames) -> Iterator[str]:
    """Yield a note on methods whose papers have no server, and so no broadcast of the model."""
    methods = dict[str, None]()
    for run in runs:
        # A result from Python has no target, only the name that was passed to `save`.
        path = run.get_setting(STRATEGY_TARGET) or f"strategies.{run.get_setting(STRATEGY)}"
        if path.startswith("strategies.") and path.split(".")[-1] in _DENSE_BROADCAST_STRATEGIES:
            methods[names.format_value(STRATEGY, run.get_setting(STRATEGY))] = None
    if methods:
        yield (
            f"{', '.join(methods)}: bytes and simulated seconds are not those of the published"
            " method, whose workers exchange only compressed messages. This variant has a dense"
            " broadcast, unless downlink compresses it."
        )


def note_privacy_cost_of_choice(runs: Sequence[FinishedRun]) -> Iterator[str]:
    """Yield the summed privacy cost of the private runs on each dataset, which a choice reads."""
    # An unfinished run takes its definition of neighbors from a finished one.
    neighbors = {
        run.get_setting("privacy._target_"): run.summary["privacy"].get("neighbours")
        for run in reversed(runs)
        if run.summary.get("privacy")
    }
    costs = dict[tuple[str, ...], list[Any]]()
    for run in runs:
        spent = run.summary.get("privacy") or {}
        kind, delta = map(run.get_setting, ("privacy._target_", "privacy.delta"))
        if is_unfinished(run) and delta:
            spent = {"neighbours": neighbors.get(kind, kind), "delta": float(delta)}
            spent["epsilon"] = run.summary.get("epsilon")
        if spent.get("epsilon") is not None:
            data = *map(run.get_setting, DATASET_KEYS), spent["neighbours"]
            costs.setdefault(data, []).append(spent)
    for some in (some for some in costs.values() if len(some) > 1):
        epsilon, delta = (sum(one[key] for one in some) for key in ("epsilon", "delta"))
        yield (
            f"choosing one of these {len(some)} private runs by its results spends the privacy"
            f" budgets of all of them, in total an epsilon of {epsilon:.3g} with delta={delta:.2g}"
        )


def is_private_run(run: FinishedRun) -> bool:
    """Return whether a run, finished or not, uses differential privacy."""
    config = run.summary.get("config") or {}
    return bool(run.summary.get("privacy")) or uses_differential_privacy(config)


def list_warnings(runs: Sequence[FinishedRun]) -> list[str]:
    """Return a line for each distinct stored warning, with its runs; private runs give a count."""
    runs_by_text = dict[str, list[FinishedRun]]()
    for run in runs:
        texts = [
            f"{category}: " * (category != LOG_CATEGORY) + text
            for text, category in read_warnings(run.folder).items()
            if not text.endswith(_UNSHARED_BATCH)
        ]
        if texts and is_private_run(run):
            count = format_count(len(texts), "warning")
            texts = [f"{count}, which a private run keeps in {WARNINGS}"]
        for text in dict.fromkeys(texts):
            runs_by_text.setdefault(text, []).append(run)
    return [
        f"{'all runs' if len(some) == len(runs) > 2 else name_runs(some)}: {text}"
        for text, some in runs_by_text.items()
    ]
