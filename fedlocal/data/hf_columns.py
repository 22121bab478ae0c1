"""Choose the input and target columns of a Hugging Face `Dataset` by their feature types.

A partition of flwr-datasets is such a dataset. The package `datasets` is not imported here, because
a caller that has such an object has already imported the package.
"""

import re
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.data.arrays import to_float_model_inputs
from fedlocal.data.hf_images import read_image_column
from fedlocal.data.tables.target import list_target_names

ID_COLUMN_PATTERN = re.compile(r"(.*_)?(id|idx|index)|__index_level_\d+__", re.IGNORECASE)
_LIST_FEATURE_TYPES = (
    "Sequence",
    "List",
    "LargeList",
    "Array2D",
    "Array3D",
    "Array4D",
    "Array5D",
    "list",
)
# Columns of whole numbers that are indices of tokens.
_TOKEN_COLUMN_NAMES = ("input_ids", "token_ids", "tokens")

PYTHON_COLUMN_ADVICE = (
    'name the target with .rename_column(NAME, "label"), and keep it and the inputs with'
    " .select_columns([...])"
)


class ColumnSelection(NamedTuple):
    """The roles of the columns of a Hugging Face `Dataset`.

    Attributes:
        target: Name of the target column.
        inputs: Names of the input columns.
        kind: "image", "text", "numbers" for one column of arrays, or "number" for scalar columns.
        others: Names of the unused columns.
    """

    target: str
    inputs: tuple[str, ...]
    kind: str
    others: tuple[str, ...]

    def __str__(self) -> str:
        left = f"; not used: {', '.join(self.others)}" if self.others else ""
        return f"target {self.target}, input {', '.join(self.inputs)}{left}"


def is_hf_dataset(dataset: Any) -> bool:
    """Return whether this is a `datasets.Dataset`."""
    return type(dataset).__module__.startswith("datasets.") and hasattr(dataset, "format")


def infer_column_selection(
    dataset: Any,
    display_name: str,
    target: str | None = None,
    error_advice: str = PYTHON_COLUMN_ADVICE,
    id_columns: Collection[str] | None = None,
) -> ColumnSelection:
    """Choose the target column and the input columns of a Hugging Face `Dataset`.

    The target is the only column that is a `ClassLabel` or is named as a target. The
    input is the image column if there is one, or else a column of token ids. Otherwise identifier
    columns are ignored, and the rest must be one text or array column, or scalar numeric columns.

    Args:
        dataset: The dataset.
        display_name: The client or set that holds it, for messages.
        target: Name of the target, where it is known.
        error_advice: Remedy that the error message gives if the columns are ambiguous.
        id_columns: The identifier columns; None recognizes them by their names alone.

    Raises:
        ValueError: The target or the inputs are ambiguous.
    """
    kinds = _infer_column_kinds(dataset)
    listed = ", ".join(f"{key} ({kind})" for key, kind in kinds.items())
    target = target or _infer_target_column(kinds)
    if target is None or target not in kinds:
        raise ValueError(
            f"{display_name}: which column is the target? There are {listed}; {error_advice}"
        )
    others = {key: kind for key, kind in kinds.items() if key != target}
    inputs = _choose_input_columns(others, id_columns)
    if not inputs:
        raise ValueError(
            f"{display_name}: which columns are the input for the target {target}? There are"
            f" {listed}; {error_advice}"
        )
    unused = tuple(key for key in others if key not in inputs)
    return ColumnSelection(target, inputs, others[inputs[0]], unused)


def find_target_column(dataset: Any) -> str | None:
    """Return the name of a Hugging Face dataset's target column; None if absent or ambiguous."""
    return _infer_target_column(_infer_column_kinds(dataset))


def list_tabular_feature_columns(dataset: Any, target: str | None) -> list[str]:
    """Return the names of a Hugging Face table's number and string columns, except `target`.

    The list is empty if the data are not tabular, that is, if the model's input is a single column
    of images, texts or arrays.
    """
    kinds = {key: kind for key, kind in _infer_column_kinds(dataset).items() if key != target}
    is_table = all(kinds[key] == "number" for key in _choose_input_columns(kinds))
    return [key for key in kinds if is_table and kinds[key] in ("number", "text")]


def _infer_column_kinds(dataset: Any) -> dict[str, str]:
    """Map the columns of a Hugging Face dataset to their kinds, such as "number" or "image".

    Columns that the dataset's format (`set_format`) hides are left out.
    """
    shown = dataset.format["columns"]
    return {
        key: _infer_column_kind(value) for key, value in dataset.features.items() if key in shown
    }


def _infer_target_column(kind_by_column: Mapping[str, str]) -> str | None:
    """Return the name of the column to predict; None if it is absent or ambiguous.

    Candidates are the columns of the kind "class" (`ClassLabel`) and those named as a target.
    Among several candidates, the only one that meets both conditions wins.
    """
    # A dataset has no last column to fall back on, so that `y` counts beside `x`.
    usual = list_target_names(kind_by_column) or list_target_names({*kind_by_column} - {"x", "X"})
    classes = [key for key, kind in kind_by_column.items() if kind == "class"]
    for candidates in ({*usual, *classes}, {*usual} & {*classes}):
        if len(candidates) == 1:
            return candidates.pop()
    return None


def _choose_input_columns(
    kind_by_column: Mapping[str, str], id_columns: Collection[str] | None = None
) -> tuple[str, ...]:
    """Return the names of the columns to use as model inputs; () if the choice is ambiguous.

    An image column is preferred, and then a column of token ids. Otherwise the non-identifier
    columns are used if they are all scalar numbers, or a single text or array column.

    Args:
        kind_by_column: The kind of each non-target column, such as "number", "text" or "image".
        id_columns: The identifier columns; None recognizes them by names such as `user_id`.
    """
    images = [key for key, kind in kind_by_column.items() if kind == "image"]
    if images:
        return tuple(images) if len(images) == 1 else ()
    tokens = [key for key in _TOKEN_COLUMN_NAMES if kind_by_column.get(key) == "numbers"]
    if tokens:
        return (tokens[0],)
    id_columns = (
        {*filter(ID_COLUMN_PATTERN.fullmatch, kind_by_column)} if id_columns is None else id_columns
    )
    others = {
        key: kind for key, kind in kind_by_column.items() if key not in id_columns
    } or kind_by_column
    are_scalars = all(kind == "number" for kind in others.values())
    is_single_column = len(others) == 1 and {*others.values()} <= {"text", "numbers"}
    return tuple(others) if are_scalars or is_single_column else ()


def _infer_column_kind(hf_feature_type: Any) -> str:
    """Classify a column by its feature type, such as "number", "text", "class" or "image"."""
    kind = type(hf_feature_type).__name__
    if kind in _LIST_FEATURE_TYPES:
        return "numbers"
    if kind == "Value":
        return "text" if "string" in hf_feature_type.dtype else "number"
    return {"ClassLabel": "class", "Image": "image"}.get(kind, kind)


def read_hf_inputs_and_targets(
    dataset: Any, columns: ColumnSelection, dataset_name: str
) -> tuple[Any, Any]:
    """Read a Hugging Face dataset as an input tensor [n, ...] and a target array [n, ...].

    `columns` says which columns are inputs and target, and `dataset_name` names the dataset in
    errors.

    Raises:
        ValueError: The input or target is text, which cannot be encoded without the examples of all
            clients; or values are missing, differ in shape or are unsupported images.
    """
    if _infer_column_kind(dataset.features[columns.target]) == "text":
        raise ValueError(
            f"{dataset_name}: the target {columns.target} is text; before the examples are split"
            " among"
            f' clients, encode its classes as integers: .class_encode_column("{columns.target}")'
        )
    if columns.kind == "text":
        raise ValueError(
            f"{dataset_name}: the input {columns.inputs[0]} is text; add its tokens as a column"
            " input_ids, lists of one length, or save the dataset for dataset=huggingface"
        )
    return read_input_columns(dataset, columns, dataset_name), read_column_array(
        dataset, columns.target, dataset_name
    )


def read_input_columns(
    dataset: Any, columns: ColumnSelection, display_name: str, image_size: int | None = None
) -> Tensor:
    """Read the image, token or numeric input columns of a Hugging Face dataset as one tensor.

    Images become float32 [n, C, H, W] from 0 to 1, as by ToTensor of torchvision; tokens int64;
    numbers keep their floating type, and whole ones become float32.

    Args:
        dataset: The dataset.
        columns: The names and the kind of its input columns, which must not be raw text.
        display_name: The client or set that holds it, for messages.
        image_size: Height and width that images are stretched to; None keeps their size.

    Raises:
        ValueError: Missing values, images or lists of several sizes, transparent pixels, or
            grayscale of more than 8 bits.
    """
    first = columns.inputs[0]
    if columns.kind == "image":
        return read_image_column(dataset, first, f"{display_name}: {first}", image_size)
    arrays = [read_column_array(dataset, column, display_name) for column in columns.inputs]
    if first in _TOKEN_COLUMN_NAMES and arrays[0].dtype.kind in "iu":
        return torch.from_numpy(arrays[0].astype(np.int64))
    if columns.kind == "numbers":
        return to_float_model_inputs(arrays[0], f"{display_name}: {first}")
    # Widen to int64, since uint8 would be treated as pixels.
    wide = (each if each.dtype.kind == "f" else each.astype(np.int64) for each in arrays)
    parts = zip(columns.inputs, wide, strict=True)
    return torch.cat(
        [to_float_model_inputs(each[:, None], f"{display_name}: {key}") for key, each in parts], 1
    )


def read_column_array(dataset: Any, column: str, dataset_name: str) -> NDArray[Any]:
    """Read one column of a Hugging Face dataset as a NumPy array, [n, ...].

    Numbers keep their stored dtype, and text becomes strings. `dataset_name` names the dataset in
    errors.

    Raises:
        ValueError: Missing values, or lists of several lengths.
    """
    label = f"{dataset_name}: {column}"
    # Other formats of `datasets` round to float32.
    values = dataset.select_columns([column]).with_format("arrow")[:][column].combine_chunks()
    if values.null_count:
        row = int(values.is_null().to_numpy(zero_copy_only=False).argmax())
        raise ValueError(
            f"{label} has {values.null_count} missing values, the first in row {row}; leave these"
            " examples out: .filter(...)"
        )
    shape = [len(values)]
    values = getattr(values, "storage", values)
    while hasattr(values, "value_lengths"):
        lengths = np.unique(values.value_lengths())
        if len(lengths) > 1:
            raise ValueError(
                f"{label} has lists of {lengths[0]} to {lengths[-1]} numbers; pad or cut them to"
                " one length"
            )
        shape.append(int(lengths[0]) if len(lengths) else 0)
        values = values.flatten()
    array = values.to_numpy(zero_copy_only=False).reshape(shape)
    return array.astype(str) if _infer_column_kind(dataset.features[column]) == "text" else array


def read_transformed_items(
    dataset: Any, columns: ColumnSelection, dataset_name: str
) -> list[tuple[Any, Any]] | None:
    """Apply a Hugging Face dataset's `set_transform` function, and return all (x, y) examples.

    The result is None if the dataset has no such transform. `dataset_name` names the dataset in
    errors.

    Raises:
        ValueError: The transform leaves out the input or the target.
    """
    if dataset.format["type"] != "custom":
        return None
    batch = dataset[:]
    # Hugging Face's image processors write to pixel_values.
    inputs = ("pixel_values",) if "pixel_values" in batch else columns.inputs
    missing = [key for key in (*inputs, columns.target) if key not in batch]
    if missing:
        raise ValueError(
            f"{dataset_name}: the transform returns {', '.join(batch)} without"
            f" {', '.join(missing)}; let it keep the names of the columns"
        )
    parts = [batch[key] for key in inputs]
    x = parts[0] if columns.kind != "number" else [list(row) for row in zip(*parts, strict=True)]
    return list(zip(x, batch[columns.target], strict=True))
