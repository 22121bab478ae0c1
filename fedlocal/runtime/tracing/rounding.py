"""Decide whether the result of a trace differs from the eager result by rounding only.

Each named tensor of each client is compared relative to its own change. No fixed tolerance is
enough, because a step can amplify rounding without limit: a ReLU near zero switches, Adam divides a
gradient near zero by its own size, and at a minimum the whole gradient is a rounding error. So a
larger difference is held against the effect of the parameters' last bits on the eager result.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import product

import torch
from torch import Tensor

from fedlocal.objective.layout import Layout
from fedlocal.vectors.trees import ParamSpec, Tree, unflatten_like
from fedlocal.vectors.trial_noise import draw_probe_noise

# Relative perturbations of the parameters, in units of their dtype's epsilon. Each is applied with
# both signs, of which one moves a value near a threshold across it.
_PERTURBATIONS = (256, 64, 16)
# Multiple of a rounding error, or of a perturbation's effect, that a difference may reach.
_MARGIN = 4
# Entries of a row that are subtracted at once.
_BLOCK = 1 << 18


@dataclass(frozen=True)
class EagerReferenceCall:
    """An untraced function and its arguments: the reference against which a trace is checked.

    Attributes:
        function: A pure function of nested tuples of tensors. Its results have a row per client.
        trees: The function's positional arguments.
        is_step: Whether the function is a training step, which returns its first argument, updated.
        layout: Names and sizes of the tensors inside flat model vectors, so that each is compared
            separately. None compares whole vectors.
    """

    function: Callable[..., Tree]
    trees: Tree
    is_step: bool
    layout: Layout | None

    def find_difference(self, expected: Tree, actual: Tree, epsilon: float = 0.0) -> str:
        """Return the name of a tensor that differs by more than rounding; "" if none does.

        Args:
            expected: The function's result.
            actual: The trace's result.
            epsilon: Machine epsilon of the coarsest dtype in which the function computes.
        """
        eager = dict(_iter_named_leaves(expected))
        before = self._get_named_state(self.trees)
        excess: dict[tuple[str, str], Tensor] = {}
        for path, traced in _iter_named_leaves(actual):
            if (traced.shape, traced.dtype) != (eager[path].shape, eager[path].dtype):
                return path
            if not torch.equal(traced, eager[path]):
                if not (traced.is_floating_point() or traced.is_complex()):
                    return path
                excess |= self._measure_excess(path, traced, eager[path], before.get(path))
        # Each further step takes several copies of the model.
        actual = traced = None
        for size, sign in product(_PERTURBATIONS, (1, -1)):
            if excess:
                excess = self._drop_rounding_differences(
                    excess, eager, self._perturb_arguments(size, sign, epsilon)
                )
        return next((name or path for path, name in excess), "")

    def _measure_excess(
        self, path: str, traced: Tensor, eager: Tensor, before: Tensor | None
    ) -> dict[tuple[str, str], Tensor]:
        """Return the norms [G] of the differences that exceed the tolerance, by path and name."""
        eps = torch.finfo(eager.dtype).eps
        errors = self._compute_norms(path, eager, traced)
        sizes = self._compute_norms(path, eager)
        if not sizes.isfinite().all():
            # The other entries still count, as in a buffer of minima that starts at infinity.
            traced, eager = (torch.where(eager.isfinite(), one, 0) for one in (traced, eager))
            errors = self._compute_norms(path, eager, traced)
            sizes = self._compute_norms(path, eager)
        changes = self._compute_norms(path, eager, before).nan_to_num(posinf=0.0)
        # A result without an earlier value is compared with its own size, which is far larger.
        tolerance = eps ** (0.75 if before is None else 0.5)
        # A gradient that should be zero holds rounding errors of the size of the others'.
        floor = _MARGIN * eps * (sizes + changes.amax(0))
        # An eager result whose norm overflows means that the client has diverged either way.
        errors = errors.masked_fill((errors <= tolerance * changes + floor) | ~sizes.isfinite(), 0)
        rows = zip(self._split_by_parameter(path, eager), errors, strict=True)
        return {(path, name): error for name, error in rows if error.any()}

    def _drop_rounding_differences(
        self, excess: dict[tuple[str, str], Tensor], eager: dict[str, Tensor], trees: Tree
    ) -> dict[tuple[str, str], Tensor]:
        """Keep only the differences that exceed the effect of perturbing the eager call.

        Args:
            excess: The differences from `_measure_excess`.
            eager: The unperturbed eager results, by path.
            trees: The perturbed arguments.
        """
        perturbed_results = dict(_iter_named_leaves(self.function(*trees)))
        remaining = {}
        before = self._get_named_state(self.trees)
        perturbed_state = self._get_named_state(trees)
        for path in dict.fromkeys(path for path, _ in excess):
            result = perturbed_results.pop(path)
            if path in before:
                result = (before[path] - perturbed_state[path]).add_(result)
            effects = self._compute_norms(path, eager[path], result)
            for name, effect in zip(self._split_by_parameter(path, result), effects, strict=True):
                if (error := excess.get((path, name))) is not None:
                    remaining[path, name] = error.masked_fill(error <= _MARGIN * effect, 0)
        return {key: error for key, error in remaining.items() if error.any()}

    def _perturb_arguments(self, size: int, sign: int, epsilon: float) -> Tree:
        """Return the arguments with the low-order bits of all parameter-sized vectors perturbed.

        The relative noise is up to `size` times a tensor's machine epsilon, or half of `epsilon` if
        that is larger. `sign` (1 or -1) sets its direction.
        """

        def perturb(path: str, tensor: Tensor) -> Tensor:
            # A buffer may be a counter, on whose exact value the model branches.
            is_fixed = "buffers" in path or (self.layout and not self._find_spec(path, tensor))
            if is_fixed or not tensor.is_floating_point():
                return tensor
            # A relative change leaves zeros as they are, such as a new optimizer's state.
            if tensor.is_cpu and not tensor.count_nonzero():
                return tensor
            scale = sign * max(size * torch.finfo(tensor.dtype).eps, epsilon / 2)
            noise = draw_probe_noise(tensor, torch.Generator().manual_seed(size), is_uniform=True)
            return noise.mul_(scale).add_(1).mul_(tensor)

        targets = self.trees[:1] if self.is_step else self.trees
        tensors = (perturb(*leaf) for leaf in _iter_named_leaves(targets))
        return *unflatten_like(targets, tensors), *self.trees[len(targets) :]

    def _get_named_state(self, trees: Tree) -> dict[str, Tensor]:
        """Return a step's state tensors by path; {} if the function is not a step."""
        return dict(_iter_named_leaves(trees[0])) if self.is_step else {}

    def _compute_norms(self, path: str, tensor: Tensor, origin: Tensor | None = None) -> Tensor:
        """Return the L2 norms of `tensor - origin`, or of `tensor`, as [parameters, clients]."""
        parts = self._split_by_parameter(path, tensor).values()
        if origin is not None and origin.shape == tensor.shape:
            parts = map(
                _compute_block_distances,
                parts,
                self._split_by_parameter(path, origin).values(),
                strict=False,
            )
        return torch.stack([part.norm(dim=1) for part in parts]).cpu()

    def _split_by_parameter(self, path: str, tensor: Tensor) -> dict[str, Tensor]:
        """Split flat vectors [G, P] by parameter name; any other tensor is one part named ""."""
        if (spec := self._find_spec(path, tensor)) is None:
            return {"": tensor.reshape(len(tensor) if tensor.dim() else 1, -1)}
        return dict(zip(spec.names, tensor.split_with_sizes(spec.sizes, 1), strict=True))

    def _find_spec(self, path: str, tensor: Tensor) -> ParamSpec | None:
        """Return the names and shapes inside the tensor at `path`; None if it is no flat vector."""
        if self.layout is None:
            return None
        shared, personal, buffers = self.layout
        if "buffers" in path:
            spec = buffers
        elif "personal." in path or "own." in path:
            spec = personal
        else:
            spec = shared
        return spec if spec.names and tensor.shape[1:] == (spec.size,) else None


def _compute_block_distances(one: Tensor, other: Tensor) -> Tensor:
    """Return the L2 distances between two matrices, per row and per block of `_BLOCK` columns.

    The result is [rows, blocks]. Working in blocks avoids allocating the full difference.
    """
    blocks = zip(one.split(_BLOCK, 1), other.split(_BLOCK, 1), strict=True)
    # glibc would not reuse the memory of one block's difference for the next.
    buffer = one.new_empty(len(one), min(_BLOCK, one.shape[1]))
    norms = [buffer[:, : a.shape[1]].copy_(a).sub_(b).norm(dim=1) for a, b in blocks]
    return torch.stack(norms, 1)


def _iter_named_leaves(tree: Tree, path: str = "") -> Iterator[tuple[str, Tensor]]:
    """Yield the tensors of a tree with their paths, such as `personal.buffers`."""
    if not isinstance(tree, tuple):
        yield path or "the result", tree
        return
    for field, part in zip(getattr(tree, "_fields", range(len(tree))), tree, strict=True):
        yield from _iter_named_leaves(part, f"{path}.{field}" if path else str(field))
