"""Turn the rows or images of `fedlocal.predict` into a model's inputs, and compute its outputs."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from omegaconf import DictConfig
from torch import Tensor, nn

from fedlocal.builders.image_format import ImageReading, read_image_format
from fedlocal.data.loaders.vision.image_files import convert_to_array, read_rgb
from fedlocal.data.loaders.vision.imagefolder import is_hidden
from fedlocal.data.pixels import Pixels, crop, standardize_uint8_images, stretch
from fedlocal.data.tables.columns import Frame, format_name_list
from fedlocal.data.tables.files.frames import read_table_file
from fedlocal.data.tables.preparation import (
    Preparation,
    log_schema_warnings,
    read_table_preprocessing,
    tabulate_class_predictions,
)
from fedlocal.data.tables.sheets import add_location_to_cell_errors
from fedlocal.objective.scoring.decision import Scoring, convert_to_logits
from fedlocal.objective.scoring.evidence import (
    are_outputs_in_unit_range,
    compute_perturbed_outputs,
    is_in_unit_range,
    sums_to_one,
)
from fedlocal.runs.results.scoring_record import read_scoring_record
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.files.checksums import verify_checksum
from fedlocal.utils.files.run_layout import IMAGE_FORMAT, MODEL, PREPARATION, SCORING
from fedlocal.utils.machine.systems import sort_paths
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Rows and images in one batch.
_ROWS_PER_BATCH = 10_000
_IMAGES_PER_BATCH = 32


class PredictionInputs(NamedTuple):
    """Preprocessed inputs for `fedlocal.predict`.

    Attributes:
        batches: Input batches for the model.
        shape: Shape of one example.
        classes: Class names; None for regression.
        tabulate: Function from the model's outputs to the DataFrame of predictions.
        scaling: Pixel normalization of images; None for a table.
    """

    batches: Iterable[Tensor]
    shape: tuple[int, ...]
    classes: Sequence[str] | None
    tabulate: Callable[[FloatArray], Frame]
    scaling: Pixels | None = None


def read_preprocessing(folder: Path) -> Preparation | ImageReading:
    """Load the preprocessing that a run applied to its training data, to repeat it on new inputs.

    Returns:
        The column encodings of a tabular run (`Preparation`), or the image size and normalization
        of an image run (`ImageReading`).

    Raises:
        FileNotFoundError: The run stored neither.
        ValueError: The stored preprocessing does not describe the input columns.
    """
    if (folder / IMAGE_FORMAT).exists():
        verify_checksum(folder / IMAGE_FORMAT)
        if reading := read_image_format(folder / IMAGE_FORMAT).reading:
            return reading
    if (path := folder / PREPARATION).exists():
        verify_checksum(path)
        if (preprocessing := read_table_preprocessing(path)).columns:
            return preprocessing
        raise ValueError(
            f"{folder} does not record how its data were read, as for a site's own function; load"
            f" {MODEL} into your model, and prepare the inputs as for training"
        )
    raise FileNotFoundError(
        f"there is no {path}; only runs on tabular data have this file, which describes how to"
        f" preprocess new rows. Image files need a classifier with {IMAGE_FORMAT}, trained on"
        " unflattened images of a known scaling, without model.forward"
    )


def get_input_shape_and_classes(
    preprocessing: Preparation | ImageReading,
) -> tuple[tuple[int, ...], Sequence[str] | None]:
    """Return the shape of a preprocessed example, and the class names; None for regression."""
    if isinstance(preprocessing, ImageReading):
        return preprocessing.shape, preprocessing.classes
    return (len(preprocessing.feature_names),), preprocessing.target.classes


def read_prediction_inputs(
    source: Any, preprocessing: Preparation | ImageReading, dataset_config: DictConfig
) -> PredictionInputs:
    """Read the rows or images passed to `predict`, and preprocess them as in training.

    `source` is a table file, a DataFrame or dicts of rows; or paths of images or their folders.
    """
    if isinstance(preprocessing, Preparation):
        return _read_and_encode_rows(source, preprocessing, dataset_config)
    files = _list_images(source)
    converts = dataset_config.get("channels") == 1
    blocks = (
        files[first : first + _IMAGES_PER_BATCH]
        for first in range(0, len(files), _IMAGES_PER_BATCH)
    )
    batches = (
        torch.stack([_read_image(file, preprocessing, converts) for file in block])
        for block in blocks
    )
    tabulate = partial(
        tabulate_class_predictions,
        classes=preprocessing.classes,
        name="class",
        index=[*map(str, files)],
    )
    return PredictionInputs(
        batches, preprocessing.shape, preprocessing.classes, tabulate, preprocessing.scaling
    )


def _list_images(source: Any) -> list[Path]:
    """Expand a file, a folder or a list of them into image files, skipping hidden ones."""
    from torchvision.datasets.folder import IMG_EXTENSIONS

    is_listed = isinstance(source, Iterable) and not isinstance(source, str | Mapping)
    paths: Any = [*source] if is_listed and not hasattr(source, "columns") else [source]
    files = list[Path]()
    if not paths or not all(isinstance(one, str | Path) for one in paths):
        raise ValueError(
            "this run trained on images; give an image file, a folder or a list of them"
        )
    for path in (Path(one).expanduser() for one in paths):
        images = (
            one for one in sort_paths(path.rglob("*")) if one.suffix.lower() in IMG_EXTENSIONS
        )
        visible = [
            one
            for one in images
            if not any(map(is_hidden, map(Path, one.parts[len(path.parts) :])))
        ]
        if path.is_dir() and not visible:
            raise FileNotFoundError(f"{path} has no images in a format that is read, such as PNG")
        files += visible or [path]
    return files


def _read_image(file: Path, preprocessing: ImageReading, converts: bool) -> Tensor:
    """Load an image file like the training images; `converts` says if their colors became gray."""
    image, _ = read_rgb(file, preprocessing.background)  # type: ignore[arg-type]
    height, width = preprocessing.shape[-2:]
    if preprocessing.fit is not None:
        image = (crop if preprocessing.fit == "crop" else stretch)(image, height)
    if image.size != (width, height):
        raise ValueError(
            f"{file} has {image.width} x {image.height} pixels, and the run's images had"
            f" {width} x {height}; resize it as they were"
        )
    values = convert_to_array(image, 1 if converts else 3)
    if preprocessing.shape[:-2] != (3,):
        if (values != values[0]).any():
            raise ValueError(f"{file} has colors, and the run's images were gray; convert it")
        values = values[:1]
    return standardize_uint8_images(
        values[None], preprocessing.scaling.mean, preprocessing.scaling.std
    ).view(preprocessing.shape)


def _read_and_encode_rows(
    rows: Any, preprocessing: Preparation, dataset_config: DictConfig
) -> PredictionInputs:
    """Read new table rows as the run read its file, and encode them with its preprocessing."""
    if isinstance(rows, str | Path):
        read_options = {key: dataset_config.get(key) for key in ("header", "encoding", "decimal")}
        sheet = read_table_file(
            Path(rows).expanduser(), **read_options, texts=preprocessing.text_columns
        )
    else:
        frame = rows
        if not hasattr(rows, "columns"):
            import pandas as pd

            frame = pd.DataFrame([rows] if isinstance(rows, Mapping) else rows)
        frame = _clean_column_names_and_text(frame, preprocessing)
        sheet = preprocessing.wrap_frame(frame)
    sheet = preprocessing.adapt_sheet(sheet)
    with add_location_to_cell_errors([sheet]) if isinstance(rows, str | Path) else nullcontext():
        x = torch.from_numpy(preprocessing.encode_rows(sheet.frame))
    log_schema_warnings(sheet, preprocessing)
    index = sheet.frame.index if sheet.row_positions is None else sheet.row_positions
    tabulate = partial(preprocessing.answers, index=index)
    return PredictionInputs(
        x.split(_ROWS_PER_BATCH), (x.shape[1],), preprocessing.target.classes, tabulate
    )


def _clean_column_names_and_text(frame: Frame, preprocessing: Preparation) -> Frame:
    """Return a user's DataFrame with surplus whitespace removed from column names and text inputs.

    The frame then matches a table read from a file. Unnamed columns become "column 1" etc., as in a
    file without a header.

    Raises:
        ValueError: The columns are unnamed although those of the training table had names, or an
            input column occurs twice.
    """
    inputs = [column.name for column in preprocessing.columns]
    names = [" ".join(str(name).split()) for name in frame.columns]
    if names == [*map(str, range(len(names)))] and not {*inputs} <= {*names}:
        # Those of a table without a header.
        names = [f"column {place}" for place in range(1, len(names) + 1)]
        if not {*inputs} <= {*names}:
            raise ValueError(
                f"the frame has {len(names)} unnamed columns, but the training table has column"
                " names; pass pandas.DataFrame(rows, columns=[...]) with"
                f" {format_name_list(inputs)}"
            )
    if duplicates := [name for name in inputs if names.count(name) > 1]:
        raise ValueError(f"the frame has several columns {duplicates[0]}; keep the right one")
    frame = frame.set_axis(names, axis=1)
    texts = {
        name: frame[name].map(lambda cell: cell.strip() if isinstance(cell, str) else cell)
        for name in inputs
        if name in names and frame[name].dtype.kind == "O"
    }
    return frame.assign(**texts)


@torch.no_grad()
def compute_prediction_outputs(
    folder: Path, model: nn.Module, inputs: PredictionInputs, user_scoring: Scoring
) -> FloatArray:
    """Run a trained model on new inputs; return a row of logits or regression values for each.

    Class probabilities are converted to logits. If it is unknown which of the two the model
    returns, a test may perturb its parameters in place, so do not reuse the model.

    `user_scoring` overrides the task and the kind of outputs that the run's `folder` records.

    Raises:
        ValueError: The outputs are not finite, or the task is regression although the targets are
            classes.
    """
    parts = list[Tensor]()
    batch = torch.empty(0)
    for batch in inputs.batches:
        output = model(batch.clone()).double()
        parts.append(output.reshape(len(batch), -1) if len(batch) else output)
    outputs = torch.cat(parts)
    if not outputs.isfinite().all():
        raise ValueError(f"{folder}: the model's outputs are not finite; did the run diverge?")

    stored = Scoring()
    if (record := read_scoring_record(folder)) is not None:
        verify_checksum(folder / SCORING)
        stored = record.scoring
    output_kind = user_scoring.outputs or stored.outputs
    if inputs.classes is None:
        is_logit = output_kind == "logits" and user_scoring.task != "regression"
        return (outputs.sigmoid() if is_logit else outputs).numpy()
    if (user_scoring.task or stored.task) == "regression":
        raise ValueError(
            f"{folder}: the targets are classes, but scoring.task is regression; train with"
            " dataset.task=regression, or give scoring=fedlocal.Scoring(task=..., outputs=...)"
        )
    if user_scoring.outputs == "probabilities" and not is_in_unit_range(outputs):
        log.warning("scoring states probabilities, but some outputs are not between 0 and 1")
    may_be_probabilities = not output_kind and len(batch) and is_in_unit_range(outputs)
    if may_be_probabilities and (outputs.shape[1] == 1 or sums_to_one(outputs, 1)):
        # Probabilities also stay in [0, 1] when the parameters are perturbed.
        if are_outputs_in_unit_range(
            compute_perturbed_outputs(model, lambda: model(batch.clone()))
        ):
            output_kind = "probabilities"
            log.warning(
                "%s does not record its scoring, and its outputs are read as probabilities because"
                " they stay between 0 and 1; confirm with"
                " scoring=fedlocal.Scoring(outputs='probabilities')",
                folder,
            )
    if output_kind == "probabilities":
        outputs = convert_to_logits(outputs.squeeze(1)).reshape(outputs.shape)
    return outputs.numpy()
