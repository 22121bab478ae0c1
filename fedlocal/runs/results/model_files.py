"""Write a run's global model and its clients' personalized models.

Write safetensors files with one row per client, a few rows at a time.

safetensors needs all rows in memory, so each block of rows is serialized separately, and its bytes
are copied to their offsets in the file. A file consists of the length of its header in 8 bytes, the
header in JSON, and the tensors.
"""

import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import BinaryIO

import torch
from safetensors.torch import save
from torch import Tensor, nn

from fedlocal.rounds.metrics import Row
from fedlocal.runs.results.client_models import TrainedModels, add_tied_weight_aliases
from fedlocal.runs.results.model_privacy import UNPROTECTED, Guarantee, write_dp_guarantee
from fedlocal.runs.results.pretrained import (
    CLIENTS_FOLDER,
    has_adapters,
    has_reloadable_base_model,
    list_unsaved_tensors,
    save_pretrained,
)
from fedlocal.runs.results.result_files import prepare_for_safetensors, save_tensors
from fedlocal.utils.files.run_layout import ADAPTER, MODEL, PERSONAL, insert_before_extension
from fedlocal.utils.files.writing import delete_file, delete_folder, write_atomically
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.running_sums import split_row_indices

log = get_logger(__name__)

# An evaluation fills at least one of these columns.
_LOSSES = ("train_loss", "test_loss", "client_loss_mean")

# Attribute of a peft model under `model.adapter_only=true`; copies of the model keep it.
_ATTRIBUTE = "_fedlocal_adapter_only"
_NO_EFFECT = "adapter_only has no effect, and the whole model is saved: %s"
_NO_PEFT = "the model must contain exactly one peft model"


def save_models(
    models: TrainedModels,
    folder: Path,
    suffix: str,
    guarantee: Guarantee | None = None,
    adapter_only: bool = False,
) -> None:
    """Write the global model or its adapters, and the clients' personalized tensors.

    Args:
        models: The run's trained models.
        folder: The run folder.
        suffix: Added to the file names: "" for the last round, ".best" for the best round.
        guarantee: Epsilon and delta of a private run, for the global model's metadata.
        adapter_only: Whether the user asks for only the peft adapters of the global model.
    """
    if should_save_adapter_only(models.model, _list_trained_names(models), adapter_only):
        export_pretrained(
            models, folder / f"{ADAPTER}{suffix}", guarantee, omit_frozen_embeddings=True
        )
        delete_file(folder / insert_before_extension(MODEL, suffix))
    else:
        path = folder / insert_before_extension(MODEL, suffix)
        tensors = models.model.state_dict()
        save_tensors(tensors, path, guarantee)
        warn_of_unsaved_buffers(models.layout.buffers.names, tensors, path)
    # Personal tensors of remote clients stay on their machines.
    if models.has_local_client_models:
        count = len(models.clients)
        blocks = map(models.gather_personal_tensors, split_row_indices(count, len(models.params)))
        named = (add_tied_weight_aliases(block, models.model) for block in blocks)
        save_tensors_in_row_blocks(
            named,
            count,
            folder / insert_before_extension(PERSONAL, suffix),
            guarantee and UNPROTECTED,
        )


def export_pretrained(
    models: TrainedModels,
    folder: Path,
    guarantee: Guarantee | None = None,
    omit_frozen_embeddings: bool = False,
) -> Path:
    """Export the trained models in peft or Transformers format, and return `folder`.

    Args:
        models: The run's trained models.
        folder: Receives the global model, and any personalized adapters under `clients/ID`.
        guarantee: Epsilon and delta of a private run, for the global model's metadata.
        omit_frozen_embeddings: Whether to leave out frozen embeddings that peft would add to the
            adapters.
    """
    save_pretrained(
        models.model,
        trained=_list_trained_names(models),
        changes=models.merged,
        folder=folder,
        guarantee=guarantee,
        omits_base=omit_frozen_embeddings,
    )
    if has_adapters(models.model):
        delete_folder(folder / CLIENTS_FOLDER)
        for client, model in enumerate(models.iter_client_models()):
            save_pretrained(
                model,
                trained=(),
                changes=models.merged,
                folder=folder / CLIENTS_FOLDER / str(client),
                guarantee=guarantee and UNPROTECTED,
                omits_base=omit_frozen_embeddings,
            )
    if models.client_model_kind in ("parts", "instead"):
        where = (
            f"are in {folder / CLIENTS_FOLDER}"
            if (folder / CLIENTS_FOLDER).is_dir()
            else "are not saved"
        )
        log.warning("%s has no client's trained model; the personalized models %s", folder, where)
    return folder


def _list_trained_names(models: TrainedModels) -> list[str]:
    """Return the sorted names of the parameters and buffers that local training changes."""
    names = {name for spec in models.layout for name in spec.names}
    return sorted(names - models.layout.shared.held)


def save_tensors_in_row_blocks(
    blocks: Iterable[Mapping[str, Tensor]],
    total_rows: int,
    path: Path,
    guarantee: Guarantee | None = None,
) -> None:
    """Write tensors to a safetensors file block by block, without holding all rows in memory.

    Args:
        blocks: Consecutive slices of all tensors along their first axis, by tensor name.
        total_rows: Total number of rows of each tensor.
        path: The output file.
        guarantee: Privacy epsilon and delta for the file's metadata, if any.
    """

    def write(draft: Path) -> None:
        with draft.open("wb") as file:
            rows_written = 0
            for block in blocks:
                rows = max(map(len, block.values()), default=0)
                _write_row_block(
                    file,
                    memoryview(save(prepare_for_safetensors(block, path))),
                    first_row=rows_written,
                    num_rows=rows,
                    total_rows=total_rows,
                )
                rows_written += rows
        write_dp_guarantee(draft, guarantee)

    write_atomically(path, write)


def _write_row_block(
    file: BinaryIO, data: memoryview, first_row: int, num_rows: int, total_rows: int
) -> None:
    """Copy one block of rows to its offsets in a safetensors file, and write the file's header.

    Args:
        file: The file of all rows.
        data: The block, serialized as a safetensors file.
        first_row: Index of the block's first row among all rows.
        num_rows: Number of rows in the block.
        total_rows: Number of rows in the file.
    """
    data_start = 8 + int.from_bytes(data[:8], "little")
    block_entries = json.loads(bytes(data[8:data_start]))
    file_entries = {}
    for name, entry in block_entries.items():
        shape = [total_rows, *entry["shape"][1:]]
        offsets = [offset // num_rows * total_rows for offset in entry["data_offsets"]]
        file_entries[name] = entry | {"shape": shape, "data_offsets": offsets}
    header = json.dumps(file_entries, separators=(",", ":"), ensure_ascii=False).encode()
    header += b" " * (-len(header) % 8)
    file.seek(0)
    file.write(len(header).to_bytes(8, "little") + header)
    for name, entry in block_entries.items():
        start, end = entry["data_offsets"]
        tensor_start = 8 + len(header) + file_entries[name]["data_offsets"][0]
        row_bytes = (end - start) // num_rows
        file.seek(tensor_start + row_bytes * first_row)
        file.write(data[data_start + start : data_start + end])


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


def mark_for_adapter_only_saving(model: nn.Module) -> None:
    """Mark a peft model and its later copies, so that only their adapters are saved."""
    if (peft := _find_peft_model(model)) is None:
        log.warning(_NO_EFFECT, _NO_PEFT)
    else:
        vars(peft)[_ATTRIBUTE] = True


def should_save_adapter_only(
    model: nn.Module, trained_names: Collection[str], is_requested: bool = False
) -> bool:
    """Return whether to save only a model's peft adapters instead of all its weights.

    This holds if the base model can be reloaded by name, or if the user has asked for it. A request
    is ignored with a warning if there is no single peft model, or if trained tensors would be lost.

    Args:
        model: The model.
        trained_names: Names of the tensors that the run has changed.
        is_requested: The argument `adapter_only` of `Result.save`.
    """
    if has_reloadable_base_model(model):
        return True
    if not (is_requested or any(_ATTRIBUTE in vars(module) for module in model.modules())):
        return False
    if _find_peft_model(model) is None:
        log.warning(_NO_EFFECT, _NO_PEFT)
        return False
    if unsaved := list_unsaved_tensors(model, trained_names):
        reason = f"the adapter lacks the trained {unsaved[0]}; list its layer in modules_to_save"
        log.warning(_NO_EFFECT, reason)
    return not unsaved


def check_not_adapter_only(path: Path) -> None:
    """Raise ValueError if a path to weights leads to a peft adapter without its base model."""
    candidates = [path, path / ADAPTER]
    if path.name.startswith("adapter_"):
        candidates.append(path.parent)
    elif path.name.startswith("model.") and not path.exists():
        candidates.append(path.with_name(path.stem.replace("model", ADAPTER)))
    for folder in candidates:
        if (folder / "adapter_config.json").is_file():
            raise ValueError(
                f"{folder} holds an adapter without its base model; load it with"
                f" peft.PeftModel.from_pretrained(base, {str(folder)!r}), and add is_trainable=True"
                " to train it further"
            )


def _find_peft_model(model: nn.Module) -> nn.Module | None:
    """Return the peft model within `model`, which may be `model` itself.

    Returns None if there is none, or if `model` has another peft or Transformers model outside it.
    """
    pretrained = [module for module in model.modules() if hasattr(module, "save_pretrained")]
    is_single = (
        pretrained
        and hasattr(pretrained[0], "peft_config")
        and {*pretrained} <= {*pretrained[0].modules()}
    )
    return pretrained[0] if is_single else None
