"""Apply the rule of `dataset=csv` for identifier columns to all Hugging Face tables of a run."""

from collections.abc import Collection, Sequence
from typing import Any

from fedlocal.data.hf_columns import (
    ID_COLUMN_PATTERN,
    find_target_column,
    infer_column_selection,
    is_hf_dataset,
    list_tabular_feature_columns,
)
from fedlocal.data.tables.identifiers import (
    MIN_IDENTIFIER_ROWS,
    find_identifier_columns,
    is_explicit_id_name,
    refuse_doubtful_identifiers,
)
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


def choose_identifier_columns(
    train: Any, others: Sequence[Any], target: str | None, kept: Collection[str], source: str
) -> set[str]:
    """Return the identifier columns to exclude from the inputs.

    Args:
        train: The training split.
        others: The other splits.
        target: The target column; None detects it.
        kept: Columns that stay inputs in any case.
        source: The dataset's name in messages.

    Raises:
        ValueError: A column may be an identifier or a measurement.
    """
    names = list_tabular_feature_columns(train, target or find_target_column(train))
    reasons = _find_identifiers([train], others, [name for name in names if name not in kept])
    if len(reasons) == len(names):
        # Something must be the input.
        reasons = {}
    refuse_doubtful_identifiers(source, reasons)
    named = filter(ID_COLUMN_PATTERN.fullmatch, train.column_names)
    return {*reasons, *(one for one in named if one not in names or is_explicit_id_name(one))} - {
        *kept
    }


def check_identifier_columns(train_sets: Sequence[Any], eval_sets: Sequence[Any] = ()) -> None:
    """Check the roles that the columns of a user's Hugging Face tables get from their names.

    An identifier that is an input gets a warning. Sets of other kinds are ignored.

    Raises:
        ValueError: A measurement would be left out for its name, such as body_mass_index.
    """
    train_sets, eval_sets = ([*filter(is_hf_dataset, sets)] for sets in (train_sets, eval_sets))
    try:
        columns = infer_column_selection(train_sets[0], "client 0")
    except IndexError, ValueError:
        # There is no table, or its ambiguous columns are reported when they are read.
        return
    names = list_tabular_feature_columns(train_sets[0], columns.target)
    reasons = _find_identifiers(train_sets, eval_sets, names)
    for name in names:
        if name in reasons and name in columns.inputs and len(columns.inputs) > 1:
            remedy = f"call .remove_columns({name!r}) on every set"
            log.warning("the input %s %s; %s", name, reasons[name], remedy)
        elif name not in (*reasons, *columns.inputs) and not is_explicit_id_name(name):
            raise ValueError(
                f"the column {name} is named like a row index; on every set, call"
                f" .remove_columns({name!r}), or .rename_column({name!r}, {name + '_value'!r}) if"
                " it is an input"
            )


def _find_identifiers(
    train_sets: Sequence[Any], eval_sets: Sequence[Any], names: list[str]
) -> dict[str, str]:
    """Return the result of `find_identifier_columns` for these columns of all sets."""
    import pandas as pd

    if not names:
        return {}
    tables = (
        each.select_columns([*{*names} & {*each.column_names}])
        for each in (*train_sets, *eval_sets)
    )
    frames = [
        each.with_format("arrow")[:].to_pandas(ignore_metadata=True).reindex(columns=names)
        for each in tables
    ]
    reasons = find_identifier_columns(frames, names)
    # The counter of a shuffled split or of a shard is consecutive only together with the others.
    for joined in (pd.concat(frames[: len(train_sets)]), pd.concat(frames)):
        if len(joined) >= MIN_IDENTIFIER_ROWS:
            reasons |= find_identifier_columns([joined], names)
    return reasons
