"""Warn when a run's saved models cannot reproduce its reported scores."""

from collections.abc import Collection, Sequence
from pathlib import Path

import torch
from torch import Tensor

from fedlocal.rounds.metrics import Row
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# An evaluation fills at least one of these columns.
_LOSSES = ("train_loss", "test_loss", "client_loss_mean")


def warn_of_stale_scores(history: Sequence[Row]) -> None:
    """Warn if the summary's scores are from an earlier round than the saved model."""
    evaluated = (row for row in reversed(history) if any(row.get(k) is not None for k in _LOSSES))
    if (last := next(evaluated, None)) is not None and last is not history[-1]:
        log.warning(
            "the saved model is from round %d, but the last scores are from round %d;"
            " evaluate.every=1 evaluates every round",
            history[-1]["round"],
            last["round"],
        )


def warn_of_unsaved_broadcast_model(broadcast_params: Tensor, saved_params: Tensor) -> None:
    """Warn if the model that clients were evaluated with differs from the saved model.

    `broadcast_params` and `saved_params` are the flat parameters of these two models. They differ
    in algorithms such as FedACG, which broadcasts a look-ahead model.
    """
    if saved_params.isfinite().all() and not torch.equal(broadcast_params, saved_params):
        log.warning(
            "client_* and clients.csv are scores of the model that clients receive; the method"
            " outputs another model, which is saved and gives train_* and test_*"
        )


def warn_of_unsaved_personal_parts() -> None:
    """Warn that the saved files cannot reproduce the global model's train and test scores.

    This applies if each client has both a separate personalized model, which is saved, and its own
    parameters or buffers within the global model, which are not.
    """
    log.warning(
        "the personalized models are saved, which give client_*; train_* and test_* are scores of"
        " the global model with each client's personal parts, and these parts are not saved"
    )


def warn_of_unsaved_buffers(
    changed_buffer_names: Sequence[str], saved_names: Collection[str], path: Path
) -> None:
    """Warn if the model file at `path` lacks non-persistent buffers that training has changed.

    `changed_buffer_names` names the changed buffers, and `saved_names` the tensors in the file.
    """
    if lost := [name for name in changed_buffer_names if name not in saved_names]:
        log.warning(
            "%s lacks buffers that training changes (%s), and so is not the evaluated model;"
            " register them with persistent=True",
            path.name,
            lost[0] + ", ..." * (len(lost) > 1),
        )
