"""Refuse a method whose clients rely on a part of their model that is reset between rounds."""

import dis
from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager, nullcontext
from inspect import isfunction, unwrap
from typing import Any
from weakref import ref

import torch
from torch import nn

from fedlocal.methods.hooks import HookCall
from fedlocal.methods.module_structure import iter_attribute_locations
from fedlocal.methods.packing import Packed, is_dense, read_state_graph
from fedlocal.methods.simulation import MethodSimulation
from fedlocal.objective.network.attributes import exclude_torchmetrics_paths
from fedlocal.objective.widening import widen_to_float32
from fedlocal.utils.torch_private import count_inplace_writes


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
                is_same = (
                    param.grad is self._gradient()
                    and count_inplace_writes(param.grad) > self._writes
                )
                self._gradient = ref(param.grad)
                self._writes = count_inplace_writes(param.grad)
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


def _is_attribute_reset_each_round(
    first_round_values: list[Any], later_round_values: list[Any]
) -> bool:
    """Return whether a model attribute changes in training but starts over in the next round.

    This heuristic recognizes state, such as a step counter, that is lost when the model is reset.

    Args:
        first_round_values: The attribute's values in one round: before each of the first two
            batches, and after `train`. A tensor is represented by the pair (shape, norm).
        later_round_values: The corresponding values in a later round.
    """
    last = later_round_values[-1]
    if isinstance(last, tuple):
        # A cache has the same values whenever it has the same shape.
        is_restarted = (
            first_round_values[-1] != last and first_round_values[0] == later_round_values[0]
        )
        return (
            is_restarted
            and isinstance(first_round_values[-1], tuple)
            and first_round_values[-1][0] == last[0]
        )
    return first_round_values[:2] == later_round_values[:2] and (
        len({*first_round_values}) == 3 or first_round_values == [last - 1, last]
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
    return {
        name: attributes[name]
        for name in exclude_torchmetrics_paths(model, attributes, keeps_aggregates=True)
    }


def _is_updated_in_forward(layer: nn.Module | None, attribute: str) -> bool:
    """Return whether a layer's `forward` first reads an attribute, and then assigns it."""
    forward = layer is not None and unwrap(type(layer).forward)
    instructions = dis.get_instructions(forward) if isfunction(forward) else ()
    uses = [
        op.opname for op in instructions if op.argval == attribute and op.opname.endswith("_ATTR")
    ]
    return uses[:1] == ["LOAD_ATTR"] and "STORE_ATTR" in uses
