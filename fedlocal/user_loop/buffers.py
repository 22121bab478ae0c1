"""Average the buffers of a model that training changes, such as BatchNorm's statistics."""

from collections.abc import Sequence

import torch
from torch import Tensor

from fedlocal.user_loop.host_copies import copy_to_cpu
from fedlocal.user_loop.model import UserModel, compute_ordered_checksum, get_local_tensor
from fedlocal.vectors.trees import BufferSpec, Tree, is_present

# Float32 would round away the growth of a large counter, so these buffers travel as changes.
_WIDE_DTYPES = (torch.int32, torch.int64, torch.float64)


class ChangingBuffers:
    """The buffers that any rank has changed so far, which every round averages.

    The others are never sent: a constant mask may be larger than the model, or infinite.

    Attributes:
        constant: The initial checksum of each buffer that has not changed, by name.
        global_values: The values after the last round of the changing and the wide buffers.
    """

    def __init__(self, model: UserModel) -> None:
        self._model = model
        buffers = model.collect_buffers()
        self._shapes = {name: buffer.shape for name, buffer in buffers.items()}
        self.constant = {name: compute_ordered_checksum(one) for name, one in buffers.items()}
        self.global_values = {
            name: one.detach().clone() for name, one in buffers.items() if one.dtype in _WIDE_DTYPES
        }

    def find_changes(self) -> list[bool]:
        """Return for each entry of `constant` whether this rank has changed it."""
        buffers = self._model.collect_buffers()
        for name, buffer in buffers.items():
            if buffer.shape != self._shapes[name]:
                raise RuntimeError(
                    f"the buffer {name} has changed its shape, so it cannot be averaged; register"
                    " it with persistent=False"
                )
        values = copy_to_cpu(get_local_tensor(buffers[name]) for name in self.constant)
        pairs = zip(values, self.constant.values(), strict=True)
        return [compute_ordered_checksum(value) != checksum for value, checksum in pairs]

    def add_changes(self, changes: Sequence[bool]) -> None:
        """Average from now on the entries of `constant` for which `changes` is true."""
        pairs = zip(self.constant.items(), changes, strict=True)
        self.constant = dict(entry for entry, has_changed in pairs if not has_changed)

    def read(self, like: Tensor) -> Tree:
        """Return the changing buffers as a vector [B] with the dtype of `like`; () for none."""
        spec = self._build_spec()
        values = self._model.collect_buffers()
        values |= {name: values[name] - base for name, base in self._collect_bases().items()}
        return spec.flat(values, like).to(like) if spec.names else ()

    def write_mean(self, mean: Tree) -> None:
        """Copy the mean of the workers' results of `read` into the model."""
        if is_present(mean):
            values = self._build_spec().named(mean)
            values |= {name: values[name] + base for name, base in self._collect_bases().items()}
            self.global_values |= values
            self.write_global_values()

    def write_global_values(self) -> None:
        """Copy the values after the last round into the model."""
        self._model.load_tensors(self.global_values)

    def _build_spec(self) -> BufferSpec:
        names = tuple(name for name in self._shapes if name not in self.constant)
        return BufferSpec.from_names(names, self._model.module)

    def _collect_bases(self) -> dict[str, Tensor]:
        """Return the finite values from which the changes of the wide buffers count."""
        return {
            name: value.nan_to_num(0, 0, 0)
            for name, value in self.global_values.items()
            if name not in self.constant and value.dtype in _WIDE_DTYPES
        }
