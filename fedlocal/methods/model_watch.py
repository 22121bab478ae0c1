"""Detect methods that mishandle running statistics, frozen layers, or parts that are reset."""

import dis
from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager, nullcontext
from inspect import isfunction, unwrap
from typing import Any
from weakref import ref

import torch
from torch import Tensor, nn

from fedlocal.methods.hooks import HookCall
from fedlocal.methods.packing import (
    Number,
    Packed,
    are_equal,
    convert_to_python_bools,
    is_dense,
    is_identical_tensor,
    read_state_graph,
)
from fedlocal.methods.protocol import UNFROZE_PARAMETERS, UPDATED_STATISTICS
from fedlocal.methods.simulation import MethodSimulation
from fedlocal.methods.state.module_values import (
    iter_attribute_locations,
    summarize_module_structure,
)
from fedlocal.objective.network.writes import exclude_torchmetrics_paths
from fedlocal.objective.precision import widen_to_float32
from fedlocal.utils.torch_private import count_inplace_writes, get_parameter_and_buffer_dicts


class ClientModelWatch:
    """Detects whether one call of `train` updates BatchNorm statistics or unfreezes parameters."""

    def __init__(self, sim: MethodSimulation, model: nn.Module) -> None:
        self._model = model
        self._statistics = _concatenate_norm_running_means(model)
        named = model.named_parameters()
        self._frozen = [
            one for name, one in named if name in sim.constants or not one.requires_grad
        ]

    def report(self) -> dict[str, Number]:
        """Return log entries for `UPDATED_STATISTICS` and `UNFROZE_PARAMETERS`; 1 if they apply."""
        logs = dict[str, Number]()
        before = self._statistics
        is_same = not len(before) or is_identical_tensor(
            _concatenate_norm_running_means(self._model), before
        )
        if is_same is not True:
            logs[UPDATED_STATISTICS] = ~is_same if isinstance(is_same, Tensor) else 1.0
        if any(one.requires_grad or one.grad is not None for one in self._frozen):
            logs[UNFROZE_PARAMETERS] = 1.0
        return logs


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

        for name, buffer in _list_loss_buffers(self._sim.loss):
            if not are_equal(buffer, self._loss_buffers.get(name, buffer)):
                self._sim.hooks.refuse_lost_state(
                    "loss",
                    f"the buffer {name} of the loss changes, but all clients and evaluations share"
                    " the loss and it is not stored; create such a loss in client.state",
                )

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
                is_equal = are_equal(frozen.to(sent), sent)
                is_copy = is_equal and not any(map(frozen.equal, same_shape))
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


class LostModelStateWatch:
    """Refuses a `train` that relies on model state that is reset between rounds.

    That state is attributes such as step counters, `requires_grad` flags, and leftover gradients.
    """

    def __init__(self, sim: MethodSimulation) -> None:
        self._sim = sim
        # For one client in each of two rounds: the attributes before two steps and after `train`.
        self._samples: dict[int, list[dict[str, Any]]] = {}
        # By client: a parameter that it has frozen or unfrozen.
        self._toggled_names: dict[int | None, str] = {}
        # A parameter whose gradient is reused for several batches; "" once it has been probed.
        self._accumulating_name: str | None = None
        self._gradient: Callable[[], Any] = lambda: None
        self._writes = 0
        self._has_leftover_gradient = False

    @contextmanager
    def observe(
        self, model: nn.Module, call: HookCall, stored: Container[str]
    ) -> Iterator[Callable[[], None]]:
        """Monitor the model during one `train` call; yield a callback to run before each batch.

        `stored` names the attributes and tensors that last between rounds.
        """
        is_model_reset = not self._sim.keeps_models
        samples = list[dict[str, Any]]()
        is_sampled = is_model_reset and len(self._samples) < 2 and call.round not in self._samples
        named = [*model.named_parameters()]
        trained = {name: one.requires_grad for name, one in named}
        last_trained = [(name, one) for name, one in named if trained[name]][-1:]

        def sample() -> None:
            self._detect_accumulation(last_trained)
            if is_sampled and len(samples) < 2:
                samples.append(_snapshot_transient_attributes(model, stored))

        needs_probe = call.round > 1 and self._has_leftover_gradient
        with self._probe_gradient(model) if needs_probe else nullcontext():
            yield sample
        if is_sampled:
            self._samples[call.round] = [*samples, _snapshot_transient_attributes(model, stored)]
            if len(self._samples) == 2:
                self._check_attributes()
        if is_model_reset:
            self._check_requires_grad(model, call, trained)
        self._detect_accumulation(last_trained)
        self._has_leftover_gradient = any(
            self._accumulating_name == name and one.grad is not None and bool(one.grad.any())
            for name, one in last_trained
        )

    def restore_notes(self, client: int, stored: Packed) -> None:
        """Read from a stored state which parameter the client froze or unfroze before a resume."""
        if client not in self._toggled_names and '"switched": ' in stored.structure:
            self._toggled_names[client] = read_state_graph(stored).get("switched", "")

    def get_notes(self, client: int) -> dict[str, str]:
        """Return the parameter that a client has frozen or unfrozen, to store with its state."""
        return {"switched": name} if (name := self._toggled_names.get(client)) else {}

    def _detect_accumulation(self, parameters: list[tuple[str, Any]]) -> None:
        """Record the name of a parameter whose `.grad` is updated in place across batches."""
        if self._accumulating_name is not None:
            return
        for name, param in parameters:
            if is_dense(param.grad):
                writes = count_inplace_writes(param.grad)
                is_same = param.grad is self._gradient() and writes > self._writes
                self._gradient = ref(param.grad)
                self._writes = writes
                self._accumulating_name = name if is_same else None

    def _check_attributes(self) -> None:
        """Refuse attributes that change during `train` and start over in the next round."""
        first_round, second_round = self._samples.values()
        for name in second_round[-1]:
            first = [sample.get(name, 0) for sample in first_round]
            second = [sample.get(name, 0) for sample in second_round]
            if _is_attribute_reset_each_round(first, second):
                self._refuse_reset(name)

    def _check_requires_grad(
        self, model: nn.Module, call: HookCall, was_trained: dict[str, bool]
    ) -> None:
        """Refuse a change of `requires_grad` in an earlier round that this one does not repeat."""
        named = model.named_parameters()
        if name := next((n for n, p in named if was_trained.get(n) is (not p.requires_grad)), ""):
            self._toggled_names[call.client] = name
        elif self._toggled_names.get(call.client):
            self._refuse_reset(f"{self._toggled_names[call.client]}.requires_grad")

    def _refuse_reset(self, name: str) -> None:
        """Refuse the model's attribute `name`, which does not persist between rounds."""
        self._sim.hooks.refuse_lost_state(
            "reset",
            f"client.model.{name} changes in train, and the working copy resets it before each"
            " round; if it should last, set keeps_models = True or keep it in client.state",
        )

    @contextmanager
    def _probe_gradient(self, model: nn.Module) -> Iterator[None]:
        """Refuse a `backward` before `zero_grad` in the block, as if old gradients persisted."""
        parameter = dict(model.named_parameters()).get(self._accumulating_name or "")
        self._accumulating_name = ""
        if parameter is None or not parameter.requires_grad or parameter.is_complex():
            yield
            return
        # Negative zeros change no sum, and lose their sign in `zero_grad`.
        parameter.grad = marker = torch.full_like(parameter, -0.0)

        def check(_: Any) -> None:
            if parameter.grad is marker and marker.signbit().all() and not marker.any():
                self._sim.hooks.refuse_lost_state(
                    "gradients",
                    "train leaves gradients in client.model and begins without zero_grad(), but"
                    " gradients are cleared between rounds; keep them in client.state, or call"
                    " zero_grad() first",
                )

        # Unlike a hook of the tensor, this one does not run in `torch.autograd.grad`.
        node = torch.autograd.graph.get_gradient_edge(parameter).node
        with node.register_prehook(check):
            yield


def _is_attribute_reset_each_round(first_round: list[Any], later_round: list[Any]) -> bool:
    """Return whether a model attribute changes in training but starts over in the next round.

    This heuristic recognizes state, such as a step counter, that is lost when the model is reset.
    Each argument holds the attribute's values in one round: before each of the first two batches,
    and after `train`. A tensor is represented by the pair (shape, norm).
    """
    last = later_round[-1]
    if isinstance(last, tuple):
        # A cache has the same values whenever it has the same shape.
        is_restarted = first_round[-1] != last and first_round[0] == later_round[0]
        return is_restarted and isinstance(first_round[-1], tuple) and first_round[-1][0] == last[0]
    return first_round[:2] == later_round[:2] and (
        len({*first_round}) == 3 or first_round == [last - 1, last]
    )


def _snapshot_transient_attributes(
    model: nn.Module, stored_names: Container[str]
) -> dict[str, Any]:
    """Take a snapshot of the model attributes that are not saved between rounds, by name.

    These attributes are in neither the `state_dict` nor `stored_names`. Numbers are returned as
    they are. Buffers, and tensors that `forward` reassigns, are summarized as (shape, repr of the
    norm). Other values are omitted.
    """
    state_dict = model.state_dict()
    buffers = dict(model.named_buffers())
    attributes = dict[str, Any]()
    layers = dict(model.named_modules())
    for name, table, key in iter_attribute_locations(model):
        if name in stored_names or name in state_dict:
            continue
        value = table[key]
        layer = layers.get(name.rpartition(".")[0])
        # An LSTM's hidden state is a pair.
        value = value[0] if type(value) is tuple and value else value
        if type(value) in (int, float):
            attributes[name] = value
        elif is_dense(value) and (name in buffers or _is_updated_in_forward(layer, key)):
            norm = (widen_to_float32(value.detach()) * 1.0).norm().item()
            attributes[name] = value.shape, repr(norm)
    kept = exclude_torchmetrics_paths(model, attributes, keeps_aggregates=True)
    return {name: attributes[name] for name in kept}


def _is_updated_in_forward(layer: nn.Module | None, attribute: str) -> bool:
    """Return whether a layer's `forward` first reads an attribute, and then assigns it."""
    forward = layer is not None and unwrap(type(layer).forward)
    instructions = dis.get_instructions(forward) if isfunction(forward) else ()
    uses = [
        op.opname for op in instructions if op.argval == attribute and op.opname.endswith("_ATTR")
    ]
    return uses[:1] == ["LOAD_ATTR"] and "STORE_ATTR" in uses
