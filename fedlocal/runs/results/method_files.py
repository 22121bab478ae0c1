"""Write the global model and the clients' models of a `fedlocal.Method`'s run."""

from collections.abc import Iterable
from pathlib import Path

from torch import Tensor, nn

from fedlocal.runs.results.adapter_only import should_save_adapter_only
from fedlocal.runs.results.pretrained import CLIENTS_FOLDER, save_pretrained
from fedlocal.runs.results.result_files import save_tensors
from fedlocal.utils.busy_files import delete_file, delete_folder
from fedlocal.utils.run_layout import ADAPTER, CLIENT_MODELS, MODEL, insert_before_extension


def save_method_models(
    model: nn.Module | None,
    client_models: Iterable[nn.Module],
    folder: Path,
    suffix: str,
    adapter_only: bool = False,
) -> None:
    """Write the global model, if there is one, and each client's personalized model.

    `suffix` is added to the file and folder names: "" for the last round, ".best" for the best.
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
    """Return the path of a client's model in a run folder; `suffix` is "" or ".best"."""
    return folder / insert_before_extension(CLIENT_MODELS, suffix) / f"{client}.safetensors"


def export_method_models(
    model: nn.Module | None, client_models: Iterable[nn.Module], folder: Path
) -> Path:
    """Export a `Method`'s models in peft or Transformers format, and return `folder`.

    The global `model`, if any, goes into `folder`, and each client's model into `clients/ID`.
    """
    if model is not None:
        _export_model(model, folder)
    for client, client_model in enumerate(client_models):
        _export_model(client_model, folder / CLIENTS_FOLDER / str(client))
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


def _export_model(model: nn.Module, folder: Path) -> None:
    """Write one model in the format of peft or Transformers."""
    save_pretrained(model, list_trainable_param_names(model), changes={}, folder=folder)
