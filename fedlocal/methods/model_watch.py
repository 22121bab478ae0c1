"""Warn about a method that mishandles running statistics, frozen layers or a stateful loss."""

import torch
from torch import Tensor, nn

from fedlocal.methods.flags import convert_to_python_bools, is_identical_tensor
from fedlocal.methods.logs import UNFROZE_PARAMETERS, UPDATED_STATISTICS
from fedlocal.methods.module_structure import summarize_module_structure
from fedlocal.methods.packing import Packed, are_equal
from fedlocal.methods.simulation import MethodSimulation
from fedlocal.utils.torch_private import get_parameter_and_buffer_dicts


class ClientModelWatch:
    """Detects whether one call of `train` updates BatchNorm statistics or unfreezes parameters."""

    def __init__(self, sim: MethodSimulation, model: nn.Module) -> None:
        self._model = model
        self._statistics = _concatenate_norm_running_means(model)
        named = model.named_parameters()
        self._frozen = [
            one for name, one in named if name in sim.constants or not one.requires_grad
        ]

    def report(self) -> dict[str, float]:
        """Return a log entry for `UPDATED_STATISTICS` and `UNFROZE_PARAMETERS`, if each applies."""
        diagnostics = {
            UPDATED_STATISTICS: len(self._statistics)
            and not are_equal(_concatenate_norm_running_means(self._model), self._statistics),
            UNFROZE_PARAMETERS: any(
                one.requires_grad or one.grad is not None for one in self._frozen
            ),
        }
        return {name: 1.0 for name, holds in diagnostics.items() if holds}


class GlobalModelWatch:
    """Warns of common mistakes in how a user's `fedlocal.Method` handles the global model.

    These are BatchNorm statistics that are never aggregated, a shared loss whose buffers change,
    and frozen parameters that are changed or sent needlessly. It finds them by comparing the model
    with its values after setup, and by inspecting the first messages.
    """

    def __init__(self, sim: MethodSimulation, model: nn.Module) -> None:
        self._sim = sim
        self._model = model
        self._statistics = _concatenate_norm_running_means(model)
        self._checksums = _compute_checksums(model) if len(self._statistics) else []
        self._frozen = {
            name: sim.constants[name] if are_equal(one, sim.constants.get(name)) else one.clone()
            for name, one in model.named_parameters()
            if not one.requires_grad and (sim.model is None or name in sim.constants)
        }
        self._loss_buffers = {name: one.clone() for name, one in _list_loss_buffers(sim.loss)}
        self._is_first_round = True
        self._sent_frozen_names = dict[str, str]()
        if sim.model is not None and sim.client_test is not None and not sim.keeps_models:
            self._warn_of_changed_layers(sim.model)

    def begin_round(self) -> None:
        """On the first call, stop tracking frozen parameters that changed before a resume."""
        if self._is_first_round:
            for name in self._list_changed_frozen():
                del self._frozen[name]
        self._is_first_round = False

    def check_message(self, hook: str, message: Packed) -> None:
        """Record whether a hook's first message has a frozen parameter, for `end_round` to warn."""
        if hook not in self._sent_frozen_names:
            self._sent_frozen_names[hook] = self._find_sent_frozen_parameter(message)

    def end_round(self, diagnostics: set[str]) -> None:
        """Issue warnings after aggregation; `diagnostics` are those that any client reported."""
        self._warn_of_stale_statistics(diagnostics)
        self._check_loss_buffers()
        if UNFROZE_PARAMETERS in diagnostics:
            self._frozen.clear()
        self._warn_of_frozen_parameters()

    def _warn_of_changed_layers(self, initial_model: nn.Module) -> None:
        """Warn if `setup_server` changed a layer, since clients evaluate in the initial model."""
        current = summarize_module_structure(self._model)
        initial = summarize_module_structure(initial_model)
        changes = (key for key in current if "layer" in key and current[key] != initial.get(key))
        if change := next(changes, ""):
            self._sim.hooks.warn_once(
                "client tests",
                f"setup_server changes {change}, but the columns client_* score the global"
                " weights in the initial model; change the model that the run is given",
            )

    def _warn_of_stale_statistics(self, diagnostics: set[str]) -> None:
        """Warn if the global model is trained but keeps its initial BatchNorm statistics."""
        is_stale = UPDATED_STATISTICS in diagnostics and are_equal(
            _concatenate_norm_running_means(self._model), self._statistics
        )
        if is_stale and self._checksums and _compute_checksums(self._model) != self._checksums:
            self._sim.hooks.warn_once(
                "statistics",
                "server.model is evaluated with its initial running statistics (BatchNorm),"
                " although its parameters move and the clients update their statistics; send and"
                " aggregate the buffers too",
            )

    def _check_loss_buffers(self) -> None:
        """Refuse a change to a buffer of the loss module, which all clients share."""
        for name, buffer in _list_loss_buffers(self._sim.loss):
            if not are_equal(buffer, self._loss_buffers.get(name, buffer)):
                self._sim.hooks.refuse_lost_state(
                    "loss",
                    f"the buffer {name} of the loss changes, but all clients and evaluations share"
                    " the loss and it is not stored; create such a loss in client.state",
                )

    def _warn_of_frozen_parameters(self) -> None:
        """Warn of frozen parameters that have changed or that a message carries needlessly."""
        for name in self._list_changed_frozen():
            del self._frozen[name]
            self._sim.hooks.warn_once(
                "frozen changed",
                f"the frozen parameter {name} of server.model has changed, so it counts as sent;"
                " if it should stay fixed, leave it out of aggregate: even a mean of equal values"
                " rounds",
            )
        for hook, name in self._sent_frozen_names.items():
            if name in self._frozen:
                self._sim.hooks.warn_once(
                    "frozen sent",
                    f"{hook} sends a tensor for the frozen parameter {name}, and its bytes count;"
                    " leave it out, or send it unchanged under its name in the state_dict",
                )

    def _list_changed_frozen(self) -> list[str]:
        """Return the names of the frozen parameters whose values have changed since setup."""
        named = self._model.named_parameters() if self._frozen else ()
        frozen = {n: one for n, one in named if n in self._frozen and not one.requires_grad}
        same = convert_to_python_bools(
            is_identical_tensor(one, self._frozen[name]) for name, one in frozen.items()
        )
        return [name for name, is_same in zip(frozen, same, strict=True) if not is_same]

    def _find_sent_frozen_parameter(self, message: Packed) -> str:
        """Return the name of a frozen matrix whose copy or all-zero delta is sent, or ""."""
        trained = [one for one in self._model.parameters() if one.requires_grad]
        for name, frozen in self._frozen.items():
            if name not in self._sim.constants or frozen.dim() < 2:
                continue
            same_shape = [one for one in trained if one.shape == frozen.shape]
            for sent in (one for one in message.tensors if one.shape == frozen.shape):
                is_copy = are_equal(frozen.to(sent), sent) and not any(
                    map(frozen.equal, same_shape)
                )
                if is_copy or not (same_shape or sent.bool().any()):
                    return name
        return ""


def _list_loss_buffers(loss: object) -> list[tuple[str, Tensor]]:
    """Return the named buffers of a loss; [] unless it is an `nn.Module`."""
    return [*loss.named_buffers()] if isinstance(loss, nn.Module) else []


def _concatenate_norm_running_means(model: nn.Module) -> Tensor:
    """Return the running means of all normalization layers as one new vector."""
    means = (
        get_parameter_and_buffer_dicts(layer)[1].get("running_mean") for layer in model.modules()
    )
    vectors = [one.detach().flatten() for one in means if isinstance(one, Tensor)]
    return torch.cat(vectors) if vectors else torch.empty(0)


def _compute_checksums(model: nn.Module) -> list[float]:
    """Return the L1 norm of each parameter, as a checksum that reveals changes."""
    return [one.detach().abs().sum(dtype=torch.float32).item() for one in model.parameters()]
