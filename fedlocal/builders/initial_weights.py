"""Find and load the weights of `model.initial_weights`, and read the files of their run."""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from math import inf
from pathlib import Path
from typing import Any

import torch
from omegaconf import DictConfig, OmegaConf
from safetensors.torch import load_file
from torch import Tensor, nn

from fedlocal.migrations import read_stored, upgrade
from fedlocal.migrations.checkpoints import (
    compute_flat_weights,
    find_buffer_names,
    get_flat_buffers,
    get_state,
    has_flat_weights,
    read_method_weights,
)
from fedlocal.objective.checks.batch_checks import list_running_statistic_names
from fedlocal.objective.network.frozen import find_quantized_layers, register_quantized_load_hook
from fedlocal.objective.network.model import split_shared_and_personal
from fedlocal.objective.objective import ModelOptions
from fedlocal.objective.placement import copy_model_for_training
from fedlocal.rounds.metrics import EPSILON
from fedlocal.rounds.privacy.randomness import describe_open_rounds
from fedlocal.rounds.run_state import RunState
from fedlocal.runs.checkpoints.checkpoint import has_checkpoint, join_history, read_checkpoint_file
from fedlocal.runs.checkpoints.weights import select_state_dict_entries
from fedlocal.runs.results.pretrained import check_not_adapter_only
from fedlocal.runs.results.tensor_files import Guarantee
from fedlocal.settings.targets import instantiate_group
from fedlocal.utils.deviations import refuse_deviation
from fedlocal.utils.files.reading import read_json, require_regular_file, wrap_parse_errors
from fedlocal.utils.files.run_layout import (
    CHECKPOINT,
    LEDGER,
    MODEL,
    ORIGIN,
    REQUESTED_STEPS,
    STATE,
    SUMMARY,
    insert_before_extension,
)
from fedlocal.utils.files.selection import BEST, LAST, choose_model_suffix
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.trees import BufferSpec, ParamSpec

log = get_logger(__name__)


def locate_weights(setting: str) -> Path:
    """Return the file that `model.initial_weights` stands for, or an unfinished run's `checkpoint`.

    If a run wrote the weights, the parent of the result is that run's folder.
    """
    path = Path(setting)
    if (path / SUMMARY).is_file():
        suffix = choose_model_suffix(read_source_summary(path / MODEL))
        return path / insert_before_extension(MODEL, suffix)
    return path / CHECKPOINT if has_checkpoint(path / CHECKPOINT) else path


def locate_weights_file(setting: str) -> Path:
    """Return the file that holds the weights of `model.initial_weights`."""
    path = locate_weights(setting)
    return path / STATE if has_checkpoint(path) else path


def load_weights(model: nn.Module, path: Path) -> None:
    """Load a weights file into `model` in place, after checking the tensors' names and shapes.

    Args:
        model: Model of the same architecture as that of the file.
        path: A safetensors file, or a state_dict written by `torch.save`. It may be nested under
            a checkpoint's key "state_dict", and may have the "module." prefixes of `DataParallel`.
            Or the folder `checkpoint` of a run.

    Raises:
        FileNotFoundError: Nothing at `path`.
        ValueError: The file is damaged, or its tensors have other names or shapes.
    """
    check_not_adapter_only(path)
    wanted = model.state_dict()
    tensors = _read_checkpoint(path.parent, model) if has_checkpoint(path) else _read_file(path)
    if not any(name.startswith("module.") for name in wanted):
        tensors = {name.removeprefix("module."): tensor for name, tensor in tensors.items()}
    for name in (*wanted, *tensors):
        found, needed = (_describe_tensor(name, one.get(name)) for one in (tensors, wanted))
        if found != needed:
            raise ValueError(
                f"model.initial_weights={path} has {found}, and the model has {needed}; use the"
                " file of a run with the same model and data"
            )
    for layer in find_quantized_layers(model).values():
        # Only an 8-bit layer that has not been called can load another base.
        if getattr(layer.weight, "SCB", None) is None:
            register_quantized_load_hook(layer)
    model.load_state_dict(tensors)


def _read_file(path: Path) -> dict[str, Tensor]:
    is_safe = require_regular_file(path).suffix == ".safetensors"
    advice = (
        "write the weights with torch.save(model.state_dict(), FILE), or name the file"
        " *.safetensors"
    )
    with wrap_parse_errors(path, "tensors by name", advice):
        content: Any = load_file(path) if is_safe else torch.load(path, "cpu", weights_only=True)
        return {name: one.detach() for name, one in content.get("state_dict", content).items()}


def _read_checkpoint(folder: Path, model: nn.Module) -> dict[str, Tensor]:
    """Return a complete `state_dict` for a model, with the weights of an unfinished run.

    A checkpoint lacks frozen and personal parameters, so that run's initial weights load first.
    """
    stored = StoredWeights.read(folder)
    weights = stored.build_state_dict(model)
    entries = model.state_dict(keep_vars=True).items()
    missing = [key for key, one in entries if key not in weights and isinstance(one, nn.Parameter)]
    source = get_setting(stored.config, "model.initial_weights")
    if missing and source and Path(source).exists():
        load_weights(model, locate_weights(source))
    elif missing:
        log.warning(
            f"the checkpoint of {folder} has no frozen or personal parameters, such as"
            f" {missing[0]}; they start from this model's initial values"
        )
    return model.state_dict() | weights


def _describe_tensor(name: str, tensor: Tensor | None) -> str:
    """Name a tensor with its shape and kind, but not its precision, which may differ."""
    if tensor is None:
        return f"no {name}"
    kind = " of complex numbers" if tensor.is_complex() else " of integers"
    return f"{name} of shape {[*tensor.shape]}{'' if tensor.is_floating_point() else kind}"


def read_checkpoint_guarantee(folder: Path) -> Guarantee | None:
    """Return the privacy guarantee of an unfinished run's weights; None unless it is private."""
    stored = StoredWeights.read(folder)
    last_row = next(reversed(stored.history), {})
    if EPSILON not in last_row:
        return None
    # Only an evaluation records the epsilon, and only the command its delta.
    epsilon, delta = last_row[EPSILON], get_setting(stored.config, "privacy.delta")
    has_site_noise = (folder / REQUESTED_STEPS).exists()
    caveat = "" if has_site_noise else describe_open_rounds(stored.extensions, last_row["round"])
    return Guarantee(inf, 0.0) if None in (epsilon, delta) else Guarantee(epsilon, delta, caveat)


def read_source_setting(weights: Path, key: str) -> Any:
    """Return a setting of the run that wrote some weights; None if it is unknown."""
    return get_setting(read_source_summary(weights).get("config", {}), key)


def check_scored_examples(cfg: DictConfig) -> None:
    """Refuse to score clients on examples on which the initial weights may have been trained."""
    weights = cfg.model.initial_weights
    stored = read_source_summary(locate_weights(weights)).get("config", {}) if weights else {}
    if get_setting(stored, "dataset") != OmegaConf.to_container(cfg.dataset, resolve=True):
        return
    keys = ("evaluate.clients", "evaluate.client_fraction", "seed", "K")
    if changed := [key for key in keys if get_setting(stored, key) != OmegaConf.select(cfg, key)]:
        refuse_deviation(
            "seen_examples",
            f"the clients are scored on examples on which {weights} may have been trained, since"
            f" its run had another {changed[0]}; train with the same value, so that they are held"
            " out",
        )


def check_model_is_complete(weights: Path) -> None:
    """Refuse the global weights of a run whose trained models have parts on the clients."""
    if has_checkpoint(weights):
        is_incomplete = StoredWeights.read(weights.parent).has_personal_parts
    else:
        own_files = [insert_before_extension(MODEL, suffix) for suffix in ("", BEST, LAST)]
        has_no_global_model = read_source_summary(weights).get("own_models") in ("parts", "instead")
        is_incomplete = has_no_global_model and weights.name in own_files
    if is_incomplete:
        refuse_deviation(
            "initial_weights",
            f"{weights} lacks the personal layers or models that its clients have trained, and a"
            " new run gives all clients the same weights; continue that run with resume=, or save"
            " the model of one client and give its file",
        )


def read_source_summary(weights: Path) -> dict[str, Any]:
    """Return the summary of the run that wrote some weights; {} if they are in no run folder.

    An unfinished run gives only its `config`.
    """
    if has_checkpoint(weights):
        return {"config": read_run_config(weights.parent)}
    path = weights.with_name(SUMMARY)
    if not (path.is_file() and path.with_name(LEDGER).exists()):
        return {}
    with wrap_parse_errors(path, "the summary of a run"):
        return upgrade("summary", dict(read_json(path)), path)


def get_setting(config: Mapping[str, Any], key: str, default: Any = None) -> Any:
    """Return the value of a dotted key, or the default if the configuration lacks the key."""
    value: Any = config
    for name in key.split("."):
        if not isinstance(value, Mapping) or name not in value:
            return default
        value = value[name]
    return value


def read_run_config(folder: Path) -> dict[str, Any]:
    """Return the configuration that a run stored at its start; {} for a folder of `simulate`."""
    path = folder / ORIGIN
    if not path.exists():
        return {}
    with wrap_parse_errors(path, "the origin of a run"):
        return read_stored("origin", path)["config"]


def _holds_personal_parts(plain: Any) -> bool:
    """Return whether the plain values of a state include personal parameters or buffers."""
    match plain:
        case [str(kind), [params, _, buffers]] if kind.endswith(":PersonalState"):
            return isinstance(params, Tensor) or isinstance(buffers, Tensor)
    return isinstance(plain, list) and any(map(_holds_personal_parts, plain))


@dataclass(frozen=True, eq=False)
class StoredWeights:
    """The weights in the checkpoint of a run folder.

    Attributes:
        folder: The run folder.
        content: The plain values of its checkpoint file.
    """

    folder: Path
    content: Mapping[str, Any]

    @classmethod
    def read(cls, folder: Path) -> StoredWeights:
        """Read the folder's checkpoint; raise FileNotFoundError if it has none."""
        if not has_checkpoint(folder / CHECKPOINT):
            raise FileNotFoundError(
                f"{folder} has no checkpoint; give the folder of a single run that has saved one."
                f" A finished run has its weights in {MODEL}"
            )
        return cls(folder, read_checkpoint_file(folder / CHECKPOINT))

    @cached_property
    def config(self) -> dict[str, Any]:
        """The run's configuration; {} for a folder of `simulate`."""
        return read_run_config(self.folder)

    @property
    def history(self) -> list[dict[str, Any]]:
        """A row of metrics for each round up to the checkpoint."""
        return join_history(self.content["entries"])

    @property
    def extensions(self) -> Mapping[str, Any]:
        """The plain states of a strategy's extensions, by name."""
        _, fields = get_state(self.content)
        kind, states = dict(zip(RunState._fields, fields, strict=False)).get("extensions", ("", {}))
        return states if kind == "dict" else {}

    @property
    def has_personal_parts(self) -> bool:
        """True if the run's clients keep parameters or buffers, which its weights lack."""
        # The states of sites are not in the checkpoint, and `simulate` stores no configuration.
        settings = self.config.get("model", {})
        is_stated = bool(settings.get("personal")) or settings.get("buffers") == "personal"
        return is_stated or _holds_personal_parts(get_state(self.content)[1])

    @property
    def needs_model(self) -> bool:
        """True if only a model can give the weights their names and shapes."""
        return self.content["weights"] is None

    def build_state_dict(self, model: nn.Module | None) -> dict[str, Tensor]:
        """Return copies of the entries of the global model's `state_dict` that training changes.

        Raises:
            ValueError: There is no global model, or `needs_model` and the model does not fit.
        """
        weights = self.content["weights"]
        if weights is None:
            assert model is not None
            weights = self._name_weights(model)
        if not weights:
            raise self._build_no_model_error()
        return {name: tensor.clone() for name, tensor in weights.items()}

    def count_surplus(self, model: nn.Module) -> int:
        """Return by how many values a model's shared parameters exceed the unnamed weights."""
        if has_flat_weights(self.content):
            return self._lay_out(model)[1].size - len(self._flat_weights)
        stored = read_method_weights(self.content)
        pairs = ((one, stored[name]) for name, one in model.named_parameters() if name in stored)
        return sum(one.numel() - other.numel() for one, other in pairs)

    def _name_weights(self, model: nn.Module) -> dict[str, Tensor]:
        if not has_flat_weights(self.content):
            return select_state_dict_entries(model, read_method_weights(self.content))
        trained, shared = self._lay_out(model)
        if shared.size != len(self._flat_weights):
            raise ValueError(
                f"{self.folder} holds {len(self._flat_weights)} shared parameters, and the model"
                f" has {shared.size}; give the model of that run, with requires_grad=False for the"
                " parameters that simulate got as frozen= or personal="
            )
        named = shared.named(self._flat_weights)
        if (vector := get_flat_buffers(self.content)) is not None:
            sizes = {name: buffer.numel() for name, buffer in trained.named_buffers()}
            names = find_buffer_names(len(vector), sizes, list_running_statistic_names(trained))
            if names is None:
                log.warning("%s does not tell which buffers it holds, so none is read", self.folder)
            else:
                named = named | BufferSpec.from_names(names, trained).named(vector)
        return select_state_dict_entries(model, named)

    @cached_property
    def _flat_weights(self) -> Tensor:
        if (vector := compute_flat_weights(self.content, self.config)) is None:
            raise self._build_no_model_error()
        return vector

    def _lay_out(self, model: nn.Module) -> tuple[nn.Module, ParamSpec]:
        """Return a copy of a model as the run trained it, and its shared parameters' layout."""
        settings = self.config.get("model", {})
        adapters = None
        if self.config and any("lora_" in name for name, _ in model.named_parameters()):
            strategy = DictConfig(self.config["strategy"])
            adapters = instantiate_group("strategy", strategy, _convert_="all").adapters
        trained, _ = copy_model_for_training(
            model,
            ModelOptions(frozen=settings.get("frozen") or ()),
            device=torch.device("cpu"),
            dtype=None,
            adapters=adapters,
            copies_frozen=False,
        )
        return trained, split_shared_and_personal(trained, settings.get("personal") or ())[0]

    def _build_no_model_error(self) -> ValueError:
        return ValueError(
            f"the checkpoint of {self.folder} has no global model, because its clients keep their"
            " own models; give fedlocal.predict a client, or use models/ at a site of a deployment"
        )
