"""Write the trained models of a run to its folder, or to the folder of a deployment's site.

A site keeps its model in `models/RUN`.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from fedlocal.migrations import FORMAT, read_stored
from fedlocal.rounds.metrics import Row
from fedlocal.runs.results.pretrained import (
    CLIENTS_FOLDER,
    has_adapters,
    save_pretrained,
    should_save_adapter_only,
)
from fedlocal.runs.results.tensor_files import (
    UNPROTECTED,
    Guarantee,
    save_tensors,
    save_tensors_in_row_blocks,
)
from fedlocal.runs.results.trained_models import TrainedModels, add_tied_weight_aliases
from fedlocal.utils.files.checksums import write_checksums
from fedlocal.utils.files.reading import wrap_parse_errors
from fedlocal.utils.files.run_layout import (
    ADAPTER,
    CLIENT_MODELS,
    MODEL,
    PERSONAL,
    SITE_MODEL,
    insert_before_extension,
)
from fedlocal.utils.files.writing import delete_file, delete_folder, write_atomically
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.running_sums import split_row_indices

log = get_logger(__name__)

# An evaluation fills at least one of these columns.
_LOSSES = ("train_loss", "test_loss", "client_loss_mean")


def save_models(
    models: TrainedModels,
    folder: Path,
    suffix: str,
    guarantee: Guarantee | None = None,
    adapter_only: bool = False,
) -> None:
    """Write the global model or its adapters, and the clients' personalized tensors.

    `suffix` is added to the file names; see `utils/files/selection.py`. The global model gets a
    private run's `guarantee` as metadata; `adapter_only` asks for only its adapters.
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
        if lost := [name for name in models.layout.buffers.names if name not in tensors]:
            log.warning(
                "%s lacks buffers that training changes (%s), and so is not the evaluated model;"
                " register them with persistent=True",
                path.name,
                lost[0] + ", ..." * (len(lost) > 1),
            )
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


def delete_models(folder: Path, suffix: str) -> None:
    """Delete all models of a run folder whose names have this suffix."""
    for name in (MODEL, PERSONAL):
        delete_file(folder / insert_before_extension(name, suffix))
    for name in (ADAPTER, CLIENT_MODELS):
        delete_folder(folder / insert_before_extension(name, suffix))


def export_pretrained(
    models: TrainedModels,
    folder: Path,
    guarantee: Guarantee | None = None,
    omit_frozen_embeddings: bool = False,
) -> Path:
    """Export the trained models in peft or Transformers format, and return `folder`.

    The folder receives the global model with a private run's `guarantee`, and any personalized
    adapters under `clients/ID`. peft may add frozen embeddings to adapters, unless they are
    omitted.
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


def save_method_models(
    model: nn.Module | None,
    client_models: Iterable[nn.Module],
    folder: Path,
    suffix: str,
    adapter_only: bool = False,
) -> None:
    """Write the global model, if there is one, and each client's personalized model.

    `suffix` is added to the file and folder names; see `utils/files/selection.py`.
    `adapter_only` asks for only the peft adapters of each model.
    """
    model_file = folder / insert_before_extension(MODEL, suffix)
    delete_file(model_file)
    if model is not None:
        _save_weights_or_adapters(model, model_file, folder / f"{ADAPTER}{suffix}", adapter_only)
    clients_folder = folder / insert_before_extension(CLIENT_MODELS, suffix)
    delete_folder(clients_folder)
    for client, client_model in enumerate(client_models):
        clients_folder.mkdir(exist_ok=True)
        client_file = get_client_model_path(folder, client, suffix)
        _save_weights_or_adapters(
            client_model, client_file, clients_folder / str(client), adapter_only
        )


def get_client_model_path(folder: Path, client: int, suffix: str = "") -> Path:
    """Return the path of a client's model in a run folder, with the `suffix` of its round."""
    return folder / insert_before_extension(CLIENT_MODELS, suffix) / f"{client}.safetensors"


def export_method_models(
    model: nn.Module | None, client_models: Iterable[nn.Module], folder: Path
) -> Path:
    """Export a `Method`'s models in peft or Transformers format, and return `folder`.

    The global `model`, if any, goes into `folder`, and each client's model into `clients/ID`.
    """
    if model is not None:
        save_pretrained(model, list_trainable_param_names(model), changes={}, folder=folder)
    for client, client_model in enumerate(client_models):
        trained = list_trainable_param_names(client_model)
        client_folder = folder / CLIENTS_FOLDER / str(client)
        save_pretrained(client_model, trained, changes={}, folder=client_folder)
    return folder


def list_trainable_param_names(model: nn.Module) -> list[str]:
    """Return the names of the parameters that are not frozen."""
    return [name for name, param in model.named_parameters() if param.requires_grad]


def _save_weights_or_adapters(
    model: nn.Module, file: Path, adapter_folder: Path, adapter_only: bool
) -> None:
    """Write a model's tensors to `file`, or only its peft adapters to `adapter_folder`.

    Only the adapters are written if the base model can be reloaded by name, or if that is
    requested, as by `adapter_only`, and loses no trained tensor.
    """
    statistics = [name for name, _ in model.named_buffers() if name.endswith("running_mean")]
    trained = list_trainable_param_names(model) + statistics
    if should_save_adapter_only(model, trained, adapter_only):
        save_pretrained(model, trained, changes={}, folder=adapter_folder, omits_base=True)
    else:
        save_tensors({k: v for k, v in model.state_dict().items() if isinstance(v, Tensor)}, file)


@dataclass(frozen=True)
class SiteModelInfo:
    """Metadata stored with a trained model at a site, a participating machine of a deployment.

    Attributes:
        run: Identifier of the run.
        site: Name of the site.
        clients: Ids of the clients that use this model.
        round: Number of rounds that it was trained for.
        is_finished: False if the run was stopped.
        is_personalized: Whether it is the client's personalized model, and not the global model.
        config: The settings that `fedlocal.predict` needs.
        last_round: The run's last round if the model is that of a selected round, or else None.
    """

    run: str
    site: str
    clients: list[int]
    round: int
    is_finished: bool
    is_personalized: bool
    config: dict[str, Any]
    last_round: int | None = None


def write_site_model(
    folder: Path,
    model: nn.Module,
    trained_names: Sequence[str],
    merged_deltas: Mapping[str, Tensor],
    preprocessing_files: Mapping[str, str],
    model_info: SiteModelInfo,
    guarantee: Guarantee | None = None,
) -> None:
    """Save a trained model or its adapters at a deployment site, with all that prediction needs.

    `merged_deltas` are the LoRA weight changes that training has merged into the base model, by
    layer name. `preprocessing_files` has the text of each file that describes the input
    preprocessing, by file name.
    """
    folder.mkdir(parents=True, exist_ok=True)
    if should_save_adapter_only(model, trained_names):
        save_pretrained(
            model,
            trained_names,
            changes=merged_deltas,
            folder=folder / ADAPTER,
            guarantee=guarantee,
            omits_base=True,
        )
    else:
        # `get_extra_state` adds other values.
        tensors = {k: one for k, one in model.state_dict().items() if isinstance(one, Tensor)}
        save_tensors(tensors, folder / MODEL, guarantee)
    for name, content in preprocessing_files.items():
        write_atomically(folder / name, content)
    text = json.dumps({"format": FORMAT} | asdict(model_info), indent=1) + "\n"
    write_checksums(folder, {SITE_MODEL: text.encode()})
    write_atomically(folder / SITE_MODEL, text)


def read_site_model_info(folder: Path) -> SiteModelInfo | None:
    """Read the metadata of a model that a deployment site has saved; None if the folder has none.

    Raises:
        FileRefused: The file is damaged, or a later version has written it.
    """
    path = folder / SITE_MODEL
    if not path.is_file():
        return None
    with wrap_parse_errors(path, "the description of a site's model"):
        return SiteModelInfo(**read_stored("site_model", path))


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
