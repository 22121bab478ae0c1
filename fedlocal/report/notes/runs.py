"""Notes on the data, scores, times, privacy, provenance and stored warnings of a report's runs."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from fedlocal.migrations.rules import LOST_CLIENTS_RULE, RULES
from fedlocal.report.analysis.clocks import has_measured_seconds
from fedlocal.report.analysis.predictions import list_runs_without_predictions, read_run_predictions
from fedlocal.report.disclosure import is_private_run, protects_clients
from fedlocal.report.names import DisplayNames
from fedlocal.report.runs import FinishedRun, is_read_at_end, is_unfinished, name_runs
from fedlocal.report.selection.groups import Caveat, Group, has_grown_loss, list_runs
from fedlocal.report.selection.versions import (
    EDITED_FILES,
    Records,
    find_code_versions,
    load_records,
)
from fedlocal.report.settings import CODE, DATASET_KEYS, STRATEGY, STRATEGY_TARGET, SUPERSEDED_RULES
from fedlocal.runs.record.record import (
    ARRAY_PREFIX,
    ATTRIBUTE_PREFIX,
    INITIAL_MODEL,
    VARIABLE_PREFIX,
    compare_code,
    compare_layers,
    compare_settings,
    join_differences,
)
from fedlocal.runs.warnings_file import read_warnings
from fedlocal.utils.files.run_layout import ORIGIN, WARNINGS
from fedlocal.utils.run_warnings import LOG_CATEGORY
from fedlocal.utils.text import format_count

# In the papers, the workers all-reduce or all-gather their compressed messages.
_DENSE_BROADCAST_STRATEGIES = ("cser", "demo", "power_sgd", "sparse_loco")
# The ending of a message on the speed of a stacked sweep, which says nothing of its results.
_UNSHARED_BATCH = " do not share a batch"

# Endings of the entries that may follow the seed, as arrays may.
_SEED_DEPENDENT_SUFFIXES = "seed", "attack.clients", INITIAL_MODEL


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
        yield "a run that selects a best round has that round's scores, and the costs of all rounds"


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


def note_exact_measurements(runs: Sequence[FinishedRun]) -> Iterator[str]:
    """Yield the mark of a table that has private runs."""
    if any(map(protects_clients, runs)):
        yield (
            "not private: epsilon does not cover this table, which has exact measurements of the"
            " clients; fedlocal-report --html writes a page without them"
        )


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


def note_superseded_rules(groups: Sequence[Group]) -> Iterator[str]:
    """Yield a note that explains the setting `superseded_rules`, if the groups have it."""
    if SUPERSEDED_RULES in groups[0].settings:
        names = {name for group in groups for name in group.settings[SUPERSEDED_RULES].split("+")}
        causes = "; ".join(f"{name}: {rule.cause}" for name, rule in RULES.items() if name in names)
        yield (
            f"runs that differ in {SUPERSEDED_RULES} are neither averaged nor tuned together"
            f" ({causes})"
        )


def note_provenance(groups: Sequence[Group]) -> Iterator[str]:
    """Yield notes on averaged or compared runs whose recorded code, model or files differ."""
    records = load_records(list_runs(groups))
    recorded = [run for run in list_runs(groups) if run.folder in records]

    def name_items(entries: Iterable[str], runs: list[FinishedRun]) -> str:
        if any(records[run.folder].is_private for run in runs):
            return f"{format_count(len([*entries]), 'item')} of a private record"
        return join_differences([*entries])

    for entries, (firsts, others) in _find_mismatches_within_groups(groups, records).items():
        items = name_items(entries, firsts + others)
        yield f"means pool {name_runs(firsts)} with {name_runs(others)}, which differ in {items}"
    if edited := find_code_versions(records):
        items = name_items(edited, recorded)
        yield f"the runs differ in {items}; the setting {CODE} separates their versions"
    if stale := [run for run in recorded if EDITED_FILES in run.summary]:
        names = sorted({name for run in stale for name in run.summary[EDITED_FILES]})
        codes = sorted({run.settings.get(CODE, "") for run in stale} - {""})
        versions = ", ".join(f"{CODE}={code}" for code in codes)
        yield (
            f"{name_items(names, stale)} has changed since {name_runs(stale)}"
            f"{versions and f' ({versions})'}; resume=DIR checkpoint.rerun_stale=true"
            " computes such runs again"
        )
    for edits in filter(None, dict.fromkeys((*records[run.folder].edits,) for run in recorded)):
        resumed = [run for run in recorded if (*records[run.folder].edits,) == edits]
        yield f"{name_runs(resumed)} resumed after a change of {name_items(edits, resumed)}"
    # A summary has only one hash of all its code, so the note cannot name the files that differ.
    if mixed := [
        group.label
        for group in groups
        if any(run.folder not in records for run in group.runs)
        and len({run.summary.get("code_sha256") for run in group.runs}) > 1
    ]:
        yield f"these are means over runs of different code: {'; '.join(mixed)}"
    predicting = (group for group in groups if any(map(read_run_predictions, group.runs)))
    without = (run for group in predicting for run in list_runs_without_predictions(group))
    if lacking := [*filter(is_read_at_end, without)]:
        yield (
            f"{name_runs(lacking)} stored no predictions, so the results from predictions,"
            " such as ROC curves, also omit the other seeds and folds of the same settings"
        )


def _find_mismatches_within_groups(
    groups: Sequence[Group], records: Records
) -> dict[tuple[str, ...], tuple[list[FinishedRun], list[FinishedRun]]]:
    """Map the names of what differs to the runs like their group's first, and to the other runs."""
    pooled = dict[tuple[str, ...], tuple[list[FinishedRun], list[FinishedRun]]]()
    for group in groups:
        runs = [run for run in group.runs if run.folder in records]
        variants = dict[tuple[str, ...], list[FinishedRun]]()
        for run in runs:
            variants.setdefault(_list_differences(runs[0], run, records), []).append(run)
        for entries in filter(None, variants):
            firsts, others = pooled.setdefault(entries, ([], []))
            firsts += variants[()]
            others += variants[entries]
    return pooled


def _list_differences(
    reference: FinishedRun, run: FinishedRun, records: Records
) -> tuple[str, ...]:
    """Name the recorded code, layers and settings in which two runs differ, apart from seeds."""
    first, other = records[reference.folder], records[run.folder]
    entries = ["the code of fedlocal"] * (first.version != other.version)
    layers = compare_layers(first, other)
    if (reference.folder / ORIGIN).exists():
        # Under one configuration, sizes and other values follow the seed or the fold.
        return (*entries, *(x for x in layers if x in first.layers or x in other.layers))
    changes = layers | compare_settings(first, other)
    code = compare_code(first, other)
    entries += [name for name in code if name.startswith((VARIABLE_PREFIX, ATTRIBUTE_PREFIX))]
    entries += [key for key, change in changes.items() if not change.startswith(ARRAY_PREFIX)]
    ends = _SEED_DEPENDENT_SUFFIXES
    return tuple(name for name in entries if not name.lower().rstrip("']").endswith(ends))
