"""Detect identifier columns, such as row counters, across all Hugging Face tables of a run.

The detection rule is that of `dataset=csv`.
"""

import re
from collections.abc import Collection, Sequence
from typing import Any

from fedlocal.data.hf_columns import (
    ID_COLUMN_PATTERN,
    find_target_column,
    infer_column_selection,
    is_hf_dataset,
    list_tabular_feature_columns,
)
from fedlocal.data.tables.columns import filter_column_names_by_dtype
from fedlocal.data.tables.identifiers import MIN_IDENTIFIER_ROWS, find_identifier_columns
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.systems import quote_argument

log = get_logger(__name__)

# Names that `ID_COLUMN_PATTERN` matches, but that measurements have too: body_mass_index.
_INDEX_NAME_PATTERN = re.compile(r"(?i).+_(idx|index)")
_INDEX_NAME_REASON = "is named like a row index"
_UNUSED_COLUMN_WARNING = "%s %s and is not used; %s makes it an input"


def choose_identifier_columns(
    train: Any,
    eval_splits: Sequence[Any],
    target: str | None,
    columns_to_keep: Collection[str],
    dataset_name: str,
) -> set[str]:
    """Return the identifier columns to exclude from the inputs, and log the reasons.

    Args:
        train: The training split.
        eval_splits: The other splits.
        target: The target column; None detects it.
        columns_to_keep: Columns that stay inputs in any case.
        dataset_name: The dataset's name in messages.
    """
    target = target or find_target_column(train)
    reason_by_column, index_like_columns = _find_misjudged_id_columns([train], eval_splits, target)
    ids = {*reason_by_column, *filter(ID_COLUMN_PATTERN.fullmatch, train.column_names)} - {
        *columns_to_keep
    }
    candidates = {*train.column_names} - {target}
    ids -= {
        key for key, is_measured in index_like_columns.items() if is_measured or ids >= candidates
    }
    if ids >= candidates:
        # Something must be the input.
        return {*filter(ID_COLUMN_PATTERN.fullmatch, ids)}
    for key, reason in (
        reason_by_column | dict.fromkeys(index_like_columns, _INDEX_NAME_REASON)
    ).items():
        if key in ids:
            log.warning(
                _UNUSED_COLUMN_WARNING,
                f"{dataset_name}: {key}",
                reason,
                quote_argument(f"dataset.keep=[{key}]"),
            )
    return ids


def warn_of_misjudged_id_columns(train_sets: Sequence[Any], eval_sets: Sequence[Any] = ()) -> None:
    """Warn about columns of a user's Hugging Face tables that are probably in the wrong role.

    One warning is for a row identifier that is used as a model input. The other is for a feature
    that is left out because it is named like an index, such as body_mass_index. The columns are not
    changed, because the user's model and checkpoints depend on their number.

    Args:
        train_sets: The training sets of a run; all but Hugging Face tables are ignored.
        eval_sets: The run's test and validation sets.
    """
    train_sets, eval_sets = ([*filter(is_hf_dataset, sets)] for sets in (train_sets, eval_sets))
    try:
        columns = infer_column_selection(train_sets[0], "client 0")
    except (IndexError, ValueError):
        # There is no table, or its ambiguous columns are reported when they are read.
        return
    reason_by_column, index_like_columns = _find_misjudged_id_columns(
        train_sets, eval_sets, columns.target
    )
    if len(reason_by_column) < len(columns.inputs):
        for key, reason in reason_by_column.items():
            log.warning("the input %s %s; call .remove_columns(%r) on every set", key, reason, key)
    for key in [key for key in index_like_columns if key not in columns.inputs]:
        fix = f".rename_column({key!r}, {key + '_value'!r}) on every set"
        log.warning(_UNUSED_COLUMN_WARNING, key, _INDEX_NAME_REASON, fix)


def _find_misjudged_id_columns(
    train_sets: Sequence[Any], eval_sets: Sequence[Any], target: str | None
) -> tuple[dict[str, str], dict[str, bool]]:
    """Find the columns whose names mislead about whether they are row identifiers.

    By default, only columns with names like `id`, `user_id` or `row_index` count as identifiers.
    This function checks that guess with the CSV loader's detection, which also looks at the values.

    Args:
        train_sets: The Hugging Face training sets.
        eval_sets: The test and validation sets.
        target: The target column, which is not examined.

    Returns:
        Two dicts keyed by column. The first has the identifiers that lack such a name, each with
        the reason. The second has the numeric columns that are only named like an index, each with
        whether it is certainly a usable measurement: fractional, and never missing.
    """
    import pandas as pd

    if not (names := list_tabular_feature_columns(train_sets[0], target)):
        return {}, {}
    tables = (
        each.select_columns([*{*names} & {*each.column_names}])
        for each in (*train_sets, *eval_sets)
    )
    frames = [
        each.with_format("arrow")[:].to_pandas(ignore_metadata=True).reindex(columns=names)
        for each in tables
    ]
    reason_by_column = find_identifier_columns(frames, names)
    all_rows = pd.concat(frames)
    # The counter of a shuffled split or of a shard is consecutive only together with the others.
    for joined in (pd.concat(frames[: len(train_sets)]), all_rows):
        if len(joined) >= MIN_IDENTIFIER_ROWS:
            reason_by_column |= find_identifier_columns([joined], names)
    index_like_columns = filter_column_names_by_dtype(
        all_rows,
        [
            key
            for key in filter(_INDEX_NAME_PATTERN.fullmatch, names)
            if key not in reason_by_column
        ],
        "iuf",
    )
    return (
        {
            key: reason
            for key, reason in reason_by_column.items()
            if not ID_COLUMN_PATTERN.fullmatch(key)
        },
        {
            key: bool((all_rows[key] % 1).any() and all_rows[key].notna().all())
            for key in index_like_columns
        },
    )
