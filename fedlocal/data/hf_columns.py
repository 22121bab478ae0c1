"""Choose the input and target columns of a Hugging Face `Dataset`, and read them as tensors.

A partition of flwr-datasets is such a dataset. The package `datasets` is not imported here, because
a caller that has such an object has already imported the package. The arguments `display_name` and
`dataset_name` name a dataset or a column in messages.
"""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from io import BytesIO
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.data.arrays import is_channels_last, to_float_model_inputs
from fedlocal.data.pixels import has_high_bit_depth, stretch
from fedlocal.data.tables.fitting import list_target_names
from fedlocal.data.tables.identifiers import (
    MIN_IDENTIFIER_ROWS,
    find_identifier_columns,
    is_explicit_id_name,
    refuse_doubtful_identifiers,
)
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

_ID_COLUMN_PATTERN = re.compile(r"(.*_)?(id|idx|index)|__index_level_\d+__", re.IGNORECASE)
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

_PYTHON_COLUMN_ADVICE = (
    'name the target with .rename_column(NAME, "label"), and keep it and the inputs with'
    " .select_columns([...])"
)

# Modes of Pillow with 8 bits a channel at most, and those of them without color.
_SUPPORTED_MODES = {"1", "L", "LA", "P", "PA", "RGB", "RGBA", "CMYK"}
_GRAYSCALE_MODES = {"1", "L", "LA"}
# Notices for images that lose something in RGB.
_CMYK_NOTICE = "are CMYK and became RGB without a color profile"
_HIGH_BIT_DEPTH_NOTICE = (
    "have 16 bits per channel, of which the high 8 are read (dataset=npz keeps all 16 bits)"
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
    error_advice: str = _PYTHON_COLUMN_ADVICE,
    id_columns: Collection[str] | None = None,
) -> ColumnSelection:
    """Choose the target column and the input columns of a Hugging Face `Dataset`.

    The target is the only column that is a `ClassLabel` or is named as a target. The
    input is the image column if there is one, or else a column of token ids. Otherwise identifier
    columns are ignored, and the rest must be one text or array column, or scalar numeric columns.

    Args:
        dataset: The dataset.
        display_name: The client or set that holds it.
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


def _list_tabular_feature_columns(dataset: Any, target: str | None) -> list[str]:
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
    """
    images = [key for key, kind in kind_by_column.items() if kind == "image"]
    if images:
        return tuple(images) if len(images) == 1 else ()
    tokens = [key for key in _TOKEN_COLUMN_NAMES if kind_by_column.get(key) == "numbers"]
    if tokens:
        return (tokens[0],)
    if id_columns is None:
        id_columns = {*filter(_ID_COLUMN_PATTERN.fullmatch, kind_by_column)}
    others = {key: kind for key, kind in kind_by_column.items() if key not in id_columns}
    others = others or kind_by_column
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
    names = _list_tabular_feature_columns(train, target or find_target_column(train))
    reasons = _find_identifiers([train], others, [name for name in names if name not in kept])
    if len(reasons) == len(names):
        # Something must be the input.
        reasons = {}
    refuse_doubtful_identifiers(source, reasons)
    named = filter(_ID_COLUMN_PATTERN.fullmatch, train.column_names)
    by_name = {one for one in named if one not in names or is_explicit_id_name(one)}
    return {*reasons, *by_name} - {*kept}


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
    names = _list_tabular_feature_columns(train_sets[0], columns.target)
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


def read_hf_inputs_and_targets(
    dataset: Any, columns: ColumnSelection, dataset_name: str
) -> tuple[Any, Any]:
    """Read a Hugging Face dataset as an input tensor [n, ...] and a target array [n, ...].

    Raises:
        ValueError: The input or target is text, which cannot be encoded without the examples of all
            clients; or values are missing, differ in shape or are unsupported images.
    """
    if _infer_column_kind(dataset.features[columns.target]) == "text":
        raise ValueError(
            f"{dataset_name}: the target {columns.target} is text; before the examples are split"
            " among clients, encode its classes as integers:"
            f' .class_encode_column("{columns.target}")'
        )
    if columns.kind == "text":
        raise ValueError(
            f"{dataset_name}: the input {columns.inputs[0]} is text; add its tokens as a column"
            " input_ids, lists of one length, or save the dataset for dataset=huggingface"
        )
    x = read_input_columns(dataset, columns, dataset_name)
    return x, read_column_array(dataset, columns.target, dataset_name)


def read_input_columns(
    dataset: Any, columns: ColumnSelection, display_name: str, image_size: int | None = None
) -> Tensor:
    """Read the image, token or numeric input columns of a Hugging Face dataset as one tensor.

    Images become float32 [n, C, H, W] from 0 to 1, as by ToTensor of torchvision; tokens int64;
    numbers keep their floating type, and whole ones become float32.

    Args:
        dataset: The dataset.
        columns: The names and the kind of its input columns, which must not be raw text.
        display_name: The client or set that holds it.
        image_size: Height and width that images are stretched to; None keeps their size.

    Raises:
        ValueError: Missing values, images or lists of several sizes, transparent pixels, or
            grayscale of more than 8 bits.
    """
    first = columns.inputs[0]
    if columns.kind == "image":
        return _read_image_column(dataset, first, f"{display_name}: {first}", image_size)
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

    Numbers keep their stored dtype, and text becomes strings.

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

    The result is None if the dataset has no such transform.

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


def _read_image_column(
    dataset: Any, column: str, display_name: str, image_size: int | None
) -> Tensor:
    """Decode an image column to float32 [n, C, H, W] from 0 to 1, stretched to any `image_size`.

    A warning is logged for CMYK and 16-bit color images, which lose information.
    """
    rows = dataset.select_columns([column]).with_format(None)
    # `datasets` converts while it decodes, so only the files tell what was lost.
    files = (each[column][0].as_py() for each in rows.with_format("arrow"))
    losses = [
        _describe_lossy_conversion(file, f"{display_name} in row {row}")
        for row, file in enumerate(files)
    ]
    x = _stack_images((row[column] for row in rows), display_name, image_size)
    for loss in (_CMYK_NOTICE, _HIGH_BIT_DEPTH_NOTICE):
        if count := losses.count(loss):
            first = losses.index(loss)
            log.warning(
                "%s: %d images %s; the first is in row %d", display_name, count, loss, first
            )
    return x


def _describe_lossy_conversion(encoded_image: dict[str, Any] | None, image_name: str) -> str | None:
    """Describe what an image loses when converted to 8-bit RGB (CMYK, 16 bits); None if nothing.

    `encoded_image` is an undecoded cell of a Hugging Face image column, with the keys "bytes" and
    "path". A missing image also gives None.

    Raises:
        ValueError: The image has grayscale values above 255, which would be clipped.
    """
    from PIL import Image

    if encoded_image is None:
        return None
    content = encoded_image["bytes"]
    if not (content or Path(encoded_image["path"]).is_file()):
        return None
    with Image.open(BytesIO(content) if content else encoded_image["path"]) as image:
        if image.mode[0] in "IF" and np.asarray(image).max() > 255:
            raise ValueError(_explain_bad_image(image_name, f"of mode {image.mode}"))
        if image.mode == "CMYK":
            return _CMYK_NOTICE
        if image.mode[0] not in "IF" and has_high_bit_depth(image):
            return _HIGH_BIT_DEPTH_NOTICE
    return None


def _explain_bad_image(image_name: str, problem: str) -> str:
    """Return the error message for an unusable image; `problem` is a phrase like "missing"."""
    return (
        f"{image_name} is {problem}; grayscale or RGB images of 8 bits per channel and without"
        " transparent pixels are needed: scale other images to 0..255, or load the raw values with"
        " dataset=npz"
    )


def _stack_images(pil_images: Iterable[Any], display_name: str, image_size: int | None) -> Tensor:
    """Stack PIL images as float32 [n, C, H, W] in 0..1, resized to `image_size` square if set."""
    images = []
    for row, image in enumerate(pil_images):
        if image is None or image.mode not in _SUPPORTED_MODES or _has_transparent_pixels(image):
            found = "missing" if image is None else f"of mode {image.mode}"
            raise ValueError(_explain_bad_image(f"{display_name} in row {row}", found))
        plain = image.convert("L" if image.mode in _GRAYSCALE_MODES else "RGB")
        images.append(
            np.atleast_3d(np.asarray(plain if image_size is None else stretch(plain, image_size)))
        )
    sizes = sorted({image.shape[1::-1] for image in images})
    if len(sizes) > 1:
        raise ValueError(
            f"{display_name} has {len(sizes)} sizes of images, from {sizes[0]} to {sizes[-1]}; set"
            " dataset.size=32, or in Python .map(lambda row: {NAME: row[NAME].resize((32, 32))})"
        )
    # Broadcast grayscale images to RGB if any image has color.
    channels = max(image.shape[2] for image in images)
    bytes_ = np.stack([np.broadcast_to(each, (*each.shape[:2], channels)) for each in images])
    return torch.from_numpy(np.ascontiguousarray(bytes_.transpose(0, 3, 1, 2))).float() / 255


def _has_transparent_pixels(image: Any) -> bool:
    """Return whether a PIL image has any pixel that is not fully opaque."""
    if not image.has_transparency_data:
        return False
    return image.convert("RGBA").getchannel("A").getextrema() != (255, 255)


def maybe_move_channels_first(x: Tensor, channels_last: bool | None, display_name: str) -> Tensor:
    """Permute images [n, H, W, C] to [n, C, H, W] if `channels_last` is True.

    If it is None and the shape looks channels-last, log a warning and change nothing.
    """
    if channels_last is None and is_channels_last(x.shape):
        log.warning(
            "%s is %s, like channels-last images, but image models take [C, H, W]; set"
            " dataset.channels_last=true to convert it, or false to keep it",
            display_name,
            list(x.shape[1:]),
        )
    return x.permute(0, 3, 1, 2).contiguous() if channels_last else x
