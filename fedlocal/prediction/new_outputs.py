"""Compute the outputs that `fedlocal.predict` tabulates: logits, or the numbers of a regression."""

from pathlib import Path

import torch
from torch import Tensor, nn

from fedlocal.objective.accuracy import convert_to_logits
from fedlocal.objective.scoring.evidence import (
    are_outputs_in_unit_range,
    compute_perturbed_outputs,
    is_in_unit_range,
    sums_to_one,
)
from fedlocal.objective.scoring.settings import Scoring
from fedlocal.prediction.new_inputs import PredictionInputs
from fedlocal.runs.scoring_record import read_scoring_record
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.files.checksums import verify_checksum
from fedlocal.utils.files.run_layout import SCORING
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


@torch.no_grad()
def compute_prediction_outputs(
    folder: Path, model: nn.Module, inputs: PredictionInputs, user_scoring: Scoring
) -> FloatArray:
    """Run a trained model on new inputs; return a row of logits or regression values for each.

    Class probabilities are converted to logits. If it is unknown which of the two the model
    returns, a test may perturb its parameters in place, so do not reuse the model.

    Args:
        folder: The run folder, which records the task and the kind of outputs.
        model: The trained model.
        inputs: The new rows or images.
        user_scoring: The task and kind of outputs given by the user, which override those recorded.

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
    stored = _read_stored_scoring(folder)
    if inputs.classes is None:
        is_logit = (
            user_scoring.outputs or stored.outputs
        ) == "logits" and user_scoring.task != "regression"
        return (outputs.sigmoid() if is_logit else outputs).numpy()
    if (user_scoring.task or stored.task) == "regression":
        raise ValueError(
            f"{folder}: the targets are classes, but scoring.task is regression; train with"
            " dataset.task=regression, or give scoring=fedlocal.Scoring(task=..., outputs=...)"
        )
    if user_scoring.outputs == "probabilities" and not is_in_unit_range(outputs):
        log.warning("scoring states probabilities, but some outputs are not between 0 and 1")
    output_kind = (
        user_scoring.outputs or stored.outputs or _infer_output_kind(folder, model, batch, outputs)
    )
    if output_kind == "probabilities":
        outputs = convert_to_logits(outputs.squeeze(1)).reshape(outputs.shape)
    return outputs.numpy()


def _read_stored_scoring(folder: Path) -> Scoring:
    """Return the task and output kind that a run recorded; an empty `Scoring` without a record."""
    if (record := read_scoring_record(folder)) is None:
        return Scoring()
    verify_checksum(folder / SCORING)
    return record.scoring


def _infer_output_kind(folder: Path, model: nn.Module, batch: Tensor, outputs: Tensor) -> str:
    """Infer whether the model outputs "logits" or "probabilities", if the run did not record it.

    `outputs` count as probabilities if they look like them, and if the outputs on `batch` stay in
    [0, 1] when the model's parameters are perturbed, which is done in place. A warning that names
    the run's `folder` is then logged.
    """
    is_normalized = outputs.shape[1] == 1 or sums_to_one(outputs, 1)
    if not (len(batch) and is_normalized and is_in_unit_range(outputs)):
        return "logits"
    if not are_outputs_in_unit_range(
        compute_perturbed_outputs(model, lambda: model(batch.clone()))
    ):
        return "logits"
    log.warning(
        "%s does not record its scoring, and its outputs are read as probabilities because they"
        " stay between 0 and 1; confirm with scoring=fedlocal.Scoring(outputs='probabilities')",
        folder,
    )
    return "probabilities"
