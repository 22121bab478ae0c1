"""Read the weights of the global model from the checkpoint in a run folder, without the run."""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from omegaconf import DictConfig
from torch import Tensor, nn

from fedlocal.config.errors import instantiate_group
from fedlocal.migrations import read_stored
from fedlocal.migrations.weights import (
    compute_flat_weights,
    find_buffer_names,
    get_flat_buffers,
    get_state,
    has_flat_weights,
    read_method_weights,
)
from fedlocal.objective.checks.batch_checks import list_running_statistic_names
from fedlocal.objective.network.model import split_shared_and_personal
from fedlocal.objective.options import ModelOptions
from fedlocal.objective.placement import copy_model_for_training
from fedlocal.rounds.run_state import RunState
from fedlocal.runs.checkpoints.checkpoint import has_checkpoint, join_history, read_checkpoint_file
from fedlocal.runs.checkpoints.weights import select_state_dict_entries
from fedlocal.utils.files.reading import wrap_parse_errors
from fedlocal.utils.files.run_layout import CHECKPOINT, MODEL, ORIGIN
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.trees import BufferSpec, ParamSpec

log = get_logger(__name__)


def read_run_config(folder: Path) -> dict[str, Any]:
    """Return the configuration that a run stored at its start; {} for a folder of `simulate`."""
    path = folder / ORIGIN
    if not path.is_file():
        return {}
    with wrap_parse_errors(path, "the origin of a run"):
        return read_stored("origin", path)["config"]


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
        kind, states = dict(zip(RunState._fields, fields, strict=False)).get("extensions", ("", ()))
        return states if kind == "dict" else {}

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
        named = shared.named(self._flat_weights) | self._name_buffers(trained)
        return select_state_dict_entries(model, named)

    def _name_buffers(self, model: nn.Module) -> dict[str, Tensor]:
        if (vector := get_flat_buffers(self.content)) is None:
            return {}
        sizes = {name: buffer.numel() for name, buffer in model.named_buffers()}
        names = find_buffer_names(len(vector), sizes, list_running_statistic_names(model))
        if names is None:
            log.warning("%s does not tell which buffers it holds, so none is read", self.folder)
            return {}
        return BufferSpec.from_names(names, model).named(vector)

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
