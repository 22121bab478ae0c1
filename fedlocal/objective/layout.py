"""Map a model's named tensors to their positions in flat vectors, and swap them in the model."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import chain
from typing import Any, NamedTuple

from torch import Tensor, nn

from fedlocal.objective.gradients import LocalParts
from fedlocal.utils.torch_private import get_parameter_and_buffer_dicts
from fedlocal.vectors.trees import BufferSpec, ParamSpec, Tree, is_absent


class Layout(NamedTuple):
    """Layout of a model's tensors in flat vectors; the model's other tensors never change.

    Attributes:
        shared: Trained parameters that clients exchange.
        personal: Trained parameters that stay on their client.
        buffers: Buffers that `forward` changes.
    """

    shared: ParamSpec
    personal: ParamSpec
    buffers: BufferSpec

    def trained(self, x: Tensor, personal: Tree) -> dict[str, Tensor]:
        """Unflatten the shared vector `x` and the personal vector into parameters by name."""
        named = self.shared.named(x)
        named |= {name: named[name].detach() for name in self.shared.held}
        return named if is_absent(personal) else named | self.personal.named(personal)

    def tensors_by_name(
        self, x: Tensor, own: LocalParts, copied: Iterable[str] = ()
    ) -> dict[str, Tensor]:
        """Return a model's tensors by name; buffers are copies, which `forward` may write to.

        Parameters are views at any offset of the vectors, except for those named in `copied`.
        """
        named = self.trained(x, own.personal)
        named |= {name: named[name].clone() for name in copied}
        return named if is_absent(own.buffers) else named | self.buffers.named(own.buffers)


class ModelTensors:
    """Swaps the parameters and buffers of a model's modules in place, and restores them.

    `torch.func.functional_call` restores the model's own tensors when `forward` returns. Activation
    checkpointing calls parts of `forward` again in the backward pass and would read the restored
    tensors, so here the replacement lasts until the backward pass is done.

    A tensor with several names (tied weights) is known by its first name, and replaced everywhere.
    """

    def __init__(self, model: nn.Module) -> None:
        named = chain(model.named_parameters(), model.named_buffers())
        names = {id(tensor): name for name, tensor in named}
        # A tensor's name, the dictionary that holds it, and its key there.
        self._places: list[tuple[str, dict[str, Any], str]] = []
        for module in model.modules():
            for store in get_parameter_and_buffer_dicts(module):
                places = [(names[id(t)], store, key) for key, t in store.items() if t is not None]
                self._places += places

    @contextmanager
    def restore_after(self) -> Iterator[None]:
        """Restore the current tensors at the end of the context."""
        before = self.take_snapshot()
        try:
            yield
        finally:
            self.restore(before)

    def take_snapshot(self) -> list[Tensor]:
        """Return the model's current tensors, for `restore`."""
        return [store[key] for _, store, key in self._places]

    def restore(self, before: list[Tensor]) -> None:
        """Restore a snapshot; a buffer that `forward` has resized keeps its new size."""
        for (_, store, key), tensor in zip(self._places, before, strict=True):
            new = store.get(key)
            if new is None or new is tensor or not is_buffer_resized(tensor, new):
                store[key] = tensor

    def assign(self, named: Mapping[str, Tensor]) -> None:
        """Replace the model's parameters and buffers of these names with the given tensors."""
        for name, store, key in self._places:
            if name in named:
                store[key] = named[name]

    def get_current(self) -> dict[str, Tensor]:
        """Return the model's current tensors by name; `forward` may have reassigned buffers."""
        return {name: store[key] for name, store, key in self._places}


def is_buffer_resized(before: Tensor, after: Tensor) -> bool:
    """Return whether a buffer's number of elements differs between `before` and `after`.

    This recognizes caches that grow, such as those of position embeddings. A buffer that had a
    single element never counts as resized.
    """
    return before.numel() not in (1, after.numel())
