"""Layout of the user's model: which of its named arrays are trained, and which are buffers."""

from dataclasses import dataclass

import numpy as np
import torch
from flwr.app import Array, ArrayRecord
from torch import Tensor

from fedlocal.flower.user_app.loop_records import TrainingReport
from fedlocal.vectors.trees import ParamSpec, Tree


@dataclass(frozen=True)
class ModelLayout:
    """Converts between a model's named Flower arrays and flat parameter and buffer vectors.

    Attributes:
        trained: Names and shapes of the trained parameters.
        buffers: Names and shapes of the buffers.
        tied: For each alias of a tied parameter, the alias and the name in `trained`.
    """

    trained: ParamSpec
    buffers: ParamSpec
    tied: tuple[tuple[str, str], ...]

    @classmethod
    def from_report(cls, arrays: ArrayRecord, report: TrainingReport) -> ModelLayout:
        """Return the layout of a model that a client has trained.

        Raises:
            KeyError: A name that the model does not have.
            ValueError: Nothing is trained, or tied parameters have different shapes.
        """
        trained, buffers = (
            ParamSpec(tuple(names), tuple(tuple(arrays[name].shape) for name in names))
            for names in (report.trained, report.buffers)
        )
        if not trained.names:
            raise ValueError("no parameter of its model is trained")
        tied = tuple(
            (name, other) for name, _, other in (one.partition("=") for one in report.tied)
        )
        for name, other in tied:
            if other not in report.trained or arrays[name].shape != arrays[other].shape:
                raise ValueError(f"{name} cannot be tied to {other}")
        return cls(trained, buffers, tied)

    def is_compatible(self, arrays: ArrayRecord) -> bool:
        """Return whether the arrays have all names and shapes of this layout."""
        return all(
            name in arrays and tuple(arrays[name].shape) == shape
            for spec in (self.trained, self.buffers)
            for name, shape in zip(spec.names, spec.shapes, strict=True)
        )

    def flatten_arrays(self, arrays: ArrayRecord, like: Tensor) -> tuple[Tensor, Tree]:
        """Return the trained parameters [P] and the buffers [B] of named arrays.

        Raises:
            ValueError: An array cannot be read or has another shape.
        """
        tensors = {}
        for spec in (self.trained, self.buffers):
            for name, shape in zip(spec.names, spec.shapes, strict=True):
                tensors[name] = _to_tensor(name, arrays[name])
                if tensors[name].shape != shape:
                    raise ValueError(f"{name} must be {shape}, got {tuple(tensors[name].shape)}")
        buffers = self.buffers.flat(tensors, like) if self.buffers.names else ()
        return self.trained.flat(tensors, like), buffers

    def to_array_record(self, x: Tensor, buffers: Tree, before: ArrayRecord) -> ArrayRecord:
        """Return the arrays of `before`, with new trained parameters `x` and new buffers."""
        new = self.trained.named(x)
        if self.buffers.names:
            new |= self.buffers.named(buffers)
        new |= {name: new[trained] for name, trained in self.tied}
        return ArrayRecord(
            {
                name: _cast_like(array, new[name].numpy()) if name in new else array
                for name, array in before.items()
            }
        )


def _to_tensor(name: str, array: Array) -> Tensor:
    """Convert a Flower array to a tensor; raise a ValueError that names it if it is corrupt."""
    try:
        return torch.from_numpy(array.numpy().copy())
    except Exception as error:
        raise ValueError(f"{name} cannot be read ({type(error).__name__})") from error


def _cast_like(old_array: Array, new_values: np.ndarray) -> Array:
    """Return `new_values` as a Flower array with the dtype of `old_array`.

    For an integer dtype the values are rounded. One that equals its old value up to floating-point
    error keeps the old value exactly.
    """
    before = old_array.numpy()
    if not np.issubdtype(before.dtype, np.integer):
        return Array(new_values.astype(before.dtype))
    same = np.isclose(new_values, before, rtol=1e-6, atol=0)
    return Array(np.where(same, before, np.rint(new_values)).astype(before.dtype))
