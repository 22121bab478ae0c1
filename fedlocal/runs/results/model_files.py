"""Write a run's global model and its clients' personalized models."""

from pathlib import Path

from fedlocal.runs.results.adapter_only import should_save_adapter_only
from fedlocal.runs.results.model_privacy import UNPROTECTED, Guarantee
from fedlocal.runs.results.personalized_models import add_tied_weight_aliases
from fedlocal.runs.results.pretrained import CLIENTS_FOLDER, has_adapters, save_pretrained
from fedlocal.runs.results.result_files import save_tensors
from fedlocal.runs.results.row_files import save_tensors_in_row_blocks
from fedlocal.runs.results.save_warnings import warn_of_unsaved_buffers
from fedlocal.runs.results.trained_models import TrainedModels
from fedlocal.utils.busy_files import delete_file, delete_folder
from fedlocal.utils.run_layout import ADAPTER, MODEL, PERSONAL, insert_before_extension
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.running_sums import split_row_indices

log = get_logger(__name__)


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
