"""Give the `ClassLabel` columns of several Hugging Face datasets one numbering, by class name."""

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fedlocal.data.tables.columns import listed

log = logging.getLogger(__name__)


def read_features(file: Path) -> Any:
    """Return the `datasets.Features` of a Parquet file without reading its rows."""
    from datasets import Features
    from pyarrow.parquet import read_schema

    return Features.from_arrow_schema(read_schema(file))


def conflicting_columns(features: Sequence[Any]) -> list[str]:
    """Return the `ClassLabel` columns whose class names differ between `datasets.Features`."""
    columns = dict.fromkeys(column for each in features for column in each)
    return [one for one in columns if len({_names(each, one) for each in features} - {()}) > 1]


def with_shared_classes(parts: Sequence[Any], source: str) -> list[Any]:
    """Return the datasets with equal class lists, in which the names keep their first order.

    Raises:
        ValueError: A dataset has class numbers without names, and the other datasets disagree.
    """
    parts = [*parts]
    for column in conflicting_columns([part.features for part in parts]):
        names = [*dict.fromkeys(name for part in parts for name in _names(part.features, column))]
        parts = [_renumber(part, column, names, source) for part in parts]
        log.warning(
            "%s have different class lists for %s, and are joined by class name: %s",
            *(source, column, listed(names)),
        )
    return parts


def _names(features: Any, column: str) -> tuple[str, ...]:
    return tuple(getattr(features.get(column), "names", None) or ())


def _renumber(part: Any, column: str, names: list[str], source: str) -> Any:
    import pyarrow as pa
    from datasets import ClassLabel, Dataset, DatasetInfo, Features
    from datasets.table import InMemoryTable

    if column not in part.features:
        return part
    table, own = part.with_format("arrow")[:], _names(part.features, column)
    # A missing label and -1 both mark an example without a class.
    old = table[column].cast(pa.int64()).fill_null(-1).to_numpy()
    if old.max(initial=-1) >= len(own):
        raise ValueError(
            f"{source} have different class lists for {column}, and one has no name for its class"
            f" {old.max()}; write all of them with one ClassLabel"
        )
    place = {name: index for index, name in enumerate(names)}
    new = np.array([*(place[name] for name in own), -1])[np.maximum(old, -1)]
    labels = pa.array(new, mask=table[column].is_null().to_numpy())
    table = table.set_column(table.column_names.index(column), column, labels)
    features = Features({**part.features, column: ClassLabel(names=names)})
    return Dataset(InMemoryTable(table), DatasetInfo(features=features))
