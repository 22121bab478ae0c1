"""Give the jobs without a result their place in a table: a mark in a row, or an empty row."""

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from fedlocal.report.selection.columns import FOLD
from fedlocal.report.selection.groups import Caveat, Group
from fedlocal.report.settings import (
    NAME,
    REPORT_KEYS,
    STRATEGY,
    Settings,
    abridge_list,
    get_root_key,
)
from fedlocal.settings.per_strategy import get_setting_key

_REMEDIES = {
    Caveat.FAILED: "failed.txt and error.txt give the errors; resume=DIR tries again, and"
    " resume=DIR without.KEY=VALUE removes a value",
    Caveat.UNFINISHED: "resume=DIR computes what the sweep lacks, and resume=DIR steps=N adds a"
    " length",
    Caveat.NO_CHOICE: "resume=DIR computes the tuning runs, and resume=DIR without.KEY=VALUE"
    " removes a value whose runs fail",
    Caveat.NO_EVALUATION: "only a round with an evaluation can be read, and evaluate.every=1 gives"
    " each round one",
}


class Gap(NamedTuple):
    """A job without a result, or a cell without jobs.

    Attributes:
        label: A name for notes, such as "job 4"; "" for a whole cell.
        cell: Its stated settings, except the tuned ones and the seed.
        own: Its tuned settings and its seed, as far as they are known.
        caveat: Why it has no result.
        siblings: The folders of the runs that differ from it only in the seed and the fold.
    """

    label: str
    cell: Settings
    own: Settings
    caveat: Caveat
    siblings: frozenset[Path] = frozenset()


def filter_gaps(gaps: Iterable[Gap], accepted: dict[str, list[str]]) -> list[Gap]:
    """Return the gaps that state no other values than the `accepted` ones of `--only`."""
    return [
        gap
        for gap in gaps
        if all(x in accepted.get(key, [x]) for key, x in (gap.cell | gap.own).items())
    ]


def place_gaps(
    groups: list[Group], gaps: Sequence[Gap], tuned_keys: Sequence[str]
) -> tuple[list[Group], list[Group]]:
    """Return the groups with the marks of their missing runs, and a group for each empty row.

    The groups gain the settings in which only an empty row differs from them.
    """
    if not gaps:
        return groups, []
    places = dict[Path, set[int]]()
    for at, group in enumerate(groups):
        for run in group.runs:
            places.setdefault(run.folder, set()).add(at)
    alone = [gap for gap in gaps if places.keys().isdisjoint(gap.siblings)]
    rows = _add_settings(groups, alone, ignored=[FOLD, *tuned_keys])
    defaults = _read_defaults(rows)
    for gap in gaps:
        if not (found := {at for folder in gap.siblings for at in places.get(folder, ())}):
            values = dict.fromkeys(rows[0].all_settings, "") | defaults | gap.cell | gap.own
            settings = {key: values[key] for key in rows[0].settings}
            if not (found := {at for at, row in enumerate(rows) if row.settings == settings}):
                found = {len(rows)}
                rows.append(Group("", settings, (), {k: values[k] for k in rows[0].all_settings}))
        for at in found:
            rows[at] = rows[at]._replace(caveats=rows[at].caveats | {gap.caveat})
    return rows[: len(groups)], rows[len(groups) :]


def _add_settings(
    groups: Sequence[Group], gaps: Sequence[Gap], ignored: Sequence[str]
) -> list[Group]:
    """Add each key for which a gap states a value that no group has."""
    stated = dict.fromkeys(item for gap in gaps for item in gap.cell.items())
    keys = [
        key
        for key, value in stated
        if key not in (*ignored, *groups[0].settings) and "${" not in value
        if all(group.runs[0].get_setting(key) != value for group in groups)
    ]
    added = ({key: group.runs[0].get_setting(key) for key in keys} for group in groups)
    return [
        group._replace(settings=group.settings | more, all_settings={**group.all_settings, **more})
        for group, more in zip(groups, added, strict=True)
    ]


def _read_defaults(groups: Sequence[Group]) -> Settings:
    """Return the values on which the groups agree that leave a key unstated."""
    values = dict[str, set[str]]()
    for group in groups:
        stated = {*map(get_setting_key, group.runs[0].summary.get("overrides", ()))}
        for key in group.settings.keys() - stated - {NAME, *REPORT_KEYS}:
            # Another method has other keys and defaults.
            if key == STRATEGY or get_root_key(key) != STRATEGY:
                values.setdefault(key, set()).add(group.settings[key])
    return {key: min(some) for key, some in values.items() if len(some) == 1}


def note_gaps(gaps: Sequence[Gap], groups: Sequence[Group]) -> Iterator[str]:
    """Yield a note for each reason why results are missing, which names the jobs and a remedy."""
    keys = [key for key in groups[0].settings if len({x.settings[key] for x in groups}) > 1]
    for caveat, remedy in _REMEDIES.items():
        names = list[str]()
        for gap in (gap for gap in gaps if gap.caveat is caveat):
            text = " ".join(f"{key}={gap.cell[key]}" for key in keys if gap.cell.get(key))
            names.append(f"{gap.label} ({text})" if gap.label and text else gap.label or text)
        if names := [*dict.fromkeys(name or "all settings" for name in names)]:
            yield f"No result ({caveat.mark}) for {abridge_list(names)}: {remedy}."
