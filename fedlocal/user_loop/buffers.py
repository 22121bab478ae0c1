"""Find the buffers of a model that training changes, such as BatchNorm's statistics."""

from collections.abc import Sequence

from torch import Tensor

from fedlocal.user_loop.model import UserModel, compute_checksum, get_local_tensor
from fedlocal.vectors.trees import BufferSpec, Tree, is_present


class ChangingBuffers:
    """The buffers that any rank has changed so far, which every round averages.

    The others are never sent: a constant mask may be larger than the model, or infinite.

    Attributes:
        constant: The initial checksum of each buffer that has not changed, by name.
    """

    def __init__(self, model: UserModel) -> None:
        self._model = model
        buffers = model.collect_buffers()
        self._shapes = {name: buffer.shape for name, buffer in buffers.items()}
        self.constant = {name: compute_checksum([buffer]) for name, buffer in buffers.items()}

    def find_changes(self) -> list[bool]:
        """Return for each entry of `constant` whether this rank has changed it."""
        buffers = self._model.collect_buffers()
        for name, buffer in buffers.items():
            if buffer.shape != self._shapes[name]:
                raise RuntimeError(
                    f"the buffer {name} has changed its shape, so it cannot be averaged; register"
                    " it with persistent=False"
                )
        return [compute_checksum([buffers[name]]) != old for name, old in self.constant.items()]

    def add_changes(self, changes: Sequence[bool]) -> None:
        """Average from now on the entries of `constant` for which `changes` is true."""
        pairs = zip(self.constant.items(), changes, strict=True)
        self.constant = dict(entry for entry, has_changed in pairs if not has_changed)

    def read(self, like: Tensor) -> Tree:
        """Return the changing buffers as a vector [B] with the dtype of `like`; () for none."""
        spec = self._build_spec()
        return spec.flat(self._model.collect_buffers(), like).to(like) if spec.names else ()

    def write(self, values: Tree) -> None:
        """Copy a result of `read` into the model."""
        if is_present(values):
            for name, value in self._build_spec().named(values).items():
                get_local_tensor(self._model.module.get_buffer(name)).copy_(value)

    def _build_spec(self) -> BufferSpec:
        names = tuple(name for name in self._shapes if name not in self.constant)
        return BufferSpec.from_names(names, self._model.module)
