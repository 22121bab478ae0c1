"""Say which configuration of a condition is the fastest, and how certain that is."""

from math import isclose, isnan, nan
from statistics import fmean

from fedlocal.report.analysis.series import describe_seeds_and_folds
from fedlocal.report.analysis.target import Row, has_stopped_at_target, read_cost
from fedlocal.report.analysis.uncertainty import compare_paired, is_indistinguishable
from fedlocal.report.answer.ranking import Entry
from fedlocal.report.overrides import is_unfinished
from fedlocal.report.printing import DisplayNames
from fedlocal.report.runs import FinishedRun
from fedlocal.report.tabular.tables import format_cell
from fedlocal.utils.plurals import format_count


def describe_outcome(
    entries: list[Entry], keys: list[str], metric: str, names: DisplayNames
) -> list[str]:
    """Return the sentences on the winner of a condition, and then any warnings.

    Args:
        entries: The configurations of the condition, fastest first.
        keys: The keys that compete.
        metric: The metric of the target.
        names: Display names.
    """
    keys = [key for key in keys if len({one.group.settings[key] for one in entries}) > 1]
    leaders = [one for one in entries if one.can_win]
    stopped = _warn_of_earlier_goals(entries)
    if not leaders:
        return [_explain_missing_winner(entries), *stopped]
    winner, *rivals = leaders
    name = _format_name(winner, keys, names)
    seconds = f"{format_cell(winner.seconds.mean)} s"
    if len(entries) == 1:
        return [f"The target was reached in {seconds}."]
    if rivals:
        lead = _describe_lead(winner, rivals[0], _format_name(rivals[0], keys, names))
    else:
        lead = "No other configuration has a time to the target in all of its runs."
    sentences = [f"Fastest: {name}, in {seconds}.", lead, *stopped]
    if any(_may_be_misordered(winner, rival, metric) for rival in rivals):
        sentences.append("Evaluations were too rare to order the leaders; set evaluate.every=1.")
    if count := sum(_has_ended_sooner(one, winner) for one in entries):
        sentences.append(
            f"{format_count(count, 'configuration')} ended sooner without reaching the target, and"
            " might win with more steps."
        )
    return sentences


def _explain_missing_winner(entries: list[Entry]) -> str:
    if any(not one.missed_runs for one in entries):
        return "No finished configuration has a time to the target."
    has_hit = any(row is not None for one in entries for row in one.rows)
    return f"No configuration reached the target{' in all of its runs' * has_hit}."


def _warn_of_earlier_goals(entries: list[Entry]) -> list[str]:
    """Return a warning if runs missed the report's target after they had stopped at their own."""
    count = sum(map(has_stopped_at_target, (run for one in entries for run in one.missed_runs)))
    warning = (
        f"{format_count(count, 'run')} stopped at another goal.target before reaching this one; run"
        " the sweep with this target."
    )
    return [warning] * bool(count)


def _format_name(entry: Entry, keys: list[str], names: DisplayNames) -> str:
    """Return a name such as "FedAvg (H = 5, uplink = topk)"."""
    first, *others = names.format_each_setting(entry.group.settings, keys, "") or ["the default"]
    return f"{first} ({', '.join(others)})" if others else first


def _describe_lead(winner: Entry, second: Entry, second_name: str) -> str:
    """Describe the winner's lead over the next, and whether the seeds can tell them apart."""
    fast, slow = winner.seconds, second.seconds
    if isclose(fast.mean, slow.mean):
        return f"It ties with {second_name}."
    lead = slow.mean - fast.mean
    repeats = describe_seeds_and_folds([winner.group, second.group])
    paired = compare_paired(fast, slow)
    if min(fast.size, slow.size) < 2:
        certainty = "one seed cannot tell them apart"
    elif is_indistinguishable(fast, slow):
        certainty = f"{repeats} cannot tell them apart"
    elif isnan(paired.low) and paired.pairs > 1:
        certainty = f"all {repeats} give this lead, but are too few for an interval"
    else:
        certainty = f"{repeats} tell them apart, with 95% confidence"
    return f"It leads {second_name} by {format_cell(lead)} s ({lead / slow.mean:.0%}); {certainty}."


def _may_be_misordered(winner: Entry, rival: Entry, metric: str) -> bool:
    """Return whether evaluating every round could have changed the order of two configurations."""
    earliest = [_compute_earliest_seconds(one, metric) for one in (winner, rival)]
    is_tie = isclose(winner.seconds.mean, rival.seconds.mean)
    bounds = earliest if is_tie else earliest[1:]
    return min(bounds) < winner.seconds.mean and not isclose(min(bounds), winner.seconds.mean)


def _compute_earliest_seconds(entry: Entry, metric: str) -> float:
    """Return the mean end of the round after each run's last evaluation below the target."""

    def find_earliest_row(run: FinishedRun, found: Row | None) -> Row:
        position = next(at for at, row in enumerate(run.history) if row is found)
        while position and run.history[position - 1].get(metric) is None:
            position -= 1
        return run.history[position]

    rows = zip(entry.group.runs, entry.rows, strict=True)
    return fmean(read_cost(run, find_earliest_row(run, row), "seconds") or 0 for run, row in rows)


def _has_ended_sooner(entry: Entry, winner: Entry) -> bool:
    """Return whether a configuration missed the target in less time than the winner took."""
    missed = entry.missed_runs
    if not missed or any(run.diverged or is_unfinished(run) for run in missed):
        return False
    if any(map(has_stopped_at_target, missed)):
        return False
    rows = zip(entry.group.runs, entry.rows, strict=True)
    costs = (read_cost(run, row or run.history[-1], "seconds") for run, row in rows)
    return fmean(nan if one is None else one for one in costs) < winner.seconds.mean
