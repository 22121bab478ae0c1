"""Layout of a model's tensors: their places in flat vectors, and in the model's modules."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import chain
from typing import Any, NamedTuple

from torch import Tensor, nn

from fedlocal.objective.gradients import LocalParts
from fedlocal.utils.torch_private import tensor_dicts
from fedlocal.vectors.trees import BufferSpec, ParamSpec, Tree


class Layout(NamedTuple):
    """Layout of a model's tensors in flat vectors; other tensors never change.

    shared: Trained parameters that clients exchange.
    personal: Trained parameters that stay with their client.
    buffers: Buffers that `forward` changes.
    """

    shared: ParamSpec
    personal: ParamSpec
    buffers: BufferSpec

    def trained(self, x: Tensor, personal: Tree) -> dict[str, Tensor]:
        """Return the trained parameters by name."""
        named = self.shared.named(x)
        return named if personal == () else named | self.personal.named(personal)

    def tensors_by_name(self, x: Tensor, own: LocalParts) -> dict[str, Tensor]:
        """Return a model's tensors by name; buffers are copies, which `forward` may write to."""
        named = self.trained(x, own.personal)
        return named if own.buffers == () else named | self.buffers.named(own.buffers)


class ModelTensors:
    """The attributes of a model's modules that hold its parameters and buffers.

    `torch.func.functional_call` restores the model's own tensors when `forward` returns. Activation
    checkpointing calls parts of `forward` again in the backward pass and would read those, so here
    the replacement lasts until the backward pass is done.

    A tensor under several names (tied weights) has one name, the first, and several places.
    """

    def __init__(self, model: nn.Module) -> None:
        named = chain(model.named_parameters(), model.named_buffers())
        names = {id(tensor): name for name, tensor in named}
        # A tensor's name, the dictionary that holds it, and its key there.
        self._places: list[tuple[str, dict[str, Any], str]] = []
        for module in model.modules():
            for held in tensor_dicts(module):
                found = [(names[id(t)], held, key) for key, t in held.items() if t is not None]
                self._places += found

    @contextmanager
    def restore_after(self) -> Iterator[None]:
        """Restore the current tensors at the end of the context."""
        before = self.held()
        try:
            yield
        finally:
            self.restore(before)

    def held(self) -> list[Tensor]:
        """Return the tensors that the model has now, for `restore`."""
        return [held[key] for _, held, key in self._places]

    def restore(self, before: list[Tensor]) -> None:
        """Put the tensors of `held` back."""
        for (_, held, key), tensor in zip(self._places, before, strict=True):
            held[key] = tensor

    def put(self, named: Mapping[str, Tensor]) -> None:
        """Put these tensors into the model, by name."""
        for name, held, key in self._places:
            if name in named:
                held[key] = named[name]

    def now(self) -> dict[str, Tensor]:
        """Return the tensors that the model has now, by name: `forward` may assign buffers."""
        return {name: held[key] for name, held, key in self._places}
