"""Cache and run the traces of a function, after checking each against the eager result.

Each named tensor of each client is compared relative to its own change. No fixed tolerance is
enough, because a step can amplify rounding without limit: a ReLU near zero switches, Adam divides a
gradient near zero by its own size, and at a minimum the whole gradient is a rounding error. So a
larger difference is held against the effect of the parameters' last bits on the eager result.
"""

from collections.abc import Callable, Hashable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from itertools import product
from typing import NamedTuple

import torch
from torch import Tensor

from fedlocal.objective.checks.dry_run import retry_with_smaller_batches
from fedlocal.objective.checks.tolerances import QUANTIZED_EPSILON, is_quantized_operation
from fedlocal.objective.layout import Layout
from fedlocal.objective.precision import use_full_precision
from fedlocal.objective.randomness.seeding import use_seeded_global_generators
from fedlocal.rounds.client.monitors import TraceStatus, find_last_trace_check_round
from fedlocal.runtime.tracing import trace
from fedlocal.runtime.tracing.trace import (
    USER_CODE_LOCK,
    FlatFunction,
    GraphBackend,
    InPlaceCpuStep,
    InPlaceStep,
    NotTraceable,
    Recordings,
    build_shape_key,
    collect_leaves_and_build_key,
)
from fedlocal.utils.machine.threads import raise_if_canceled
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.trees import ParamSpec, Tree, iter_leaf_rows, leaves, tree_map, unflatten_like
from fedlocal.vectors.trial_noise import draw_probe_noise

log = get_logger(__name__)

# Relative perturbations of the parameters, in units of their dtype's epsilon. Each is applied with
# both signs, of which one moves a value near a threshold across it.
_PERTURBATIONS = (256, 64, 16)
# Multiple of a rounding error, or of a perturbation's effect, that a difference may reach.
_MARGIN = 4
# Rounding errors that a sum over all pixels of a batch may collect.
_RESIDUE = 256
# Entries of a row that are subtracted at once.
_BLOCK = 1 << 18


class TraceMismatch(Exception):
    """Raised if a trace's result differs from the eager result; the message names the tensor.

    Attributes:
        first_affected: The first round that may have used the wrong trace.
    """

    def __init__(self, name: str, first_affected: int) -> None:
        super().__init__(name)
        self.first_affected = first_affected


class _RunnableTrace(NamedTuple):
    """A runnable trace for one shape of the arguments.

    Attributes:
        call: Runs the trace on the leaf tensors of the arguments, and returns those of the result.
        result_structure: Tree structure of the result.
        epsilon: Machine epsilon of the coarsest dtype in the graph.
        checked_round: The value of `TraceStatus.last_check_round` when the trace was last compared
            with the eager function. None means that no comparison is ever due.
    """

    call: FlatFunction
    result_structure: Tree
    epsilon: float = 0.0
    checked_round: int | None = None


class TracedFunction:
    """A wrapper that runs a pure function as a traced graph, cached by its arguments' shapes.

    Arguments and results are nested tuples of tensors. A graph freezes the Python values seen
    during tracing, so it is compared with the eager function when it is new and again in some
    rounds. Any call may therefore raise `TraceMismatch`, or `NotTraceable` if the comparison runs
    out of memory. `scan` normally rechecks at its last step, since momentum may be zero at the
    first.

    If tracing fails, as for a compressor that sorts in NumPy, a plain call runs the function
    eagerly, whereas `scan` and `prepare_step` raise `NotTraceable`.

    Attributes:
        untraceable_reason: Reason why the function could not be traced; "" if it could.
    """

    def __init__(
        self,
        function: Callable[..., Tree],
        backend: GraphBackend,
        recordings: Recordings | None = None,
        status: TraceStatus | None = None,
    ) -> None:
        """Wrap a function; its existing `recordings` are used instead of tracing again."""
        self._function = function
        self._backend = backend
        self._status = status or TraceStatus()
        self._recordings = dict(recordings or {})
        self.untraceable_reason = ""
        # None is ever dropped: a captured CUDA graph may read a recorded one's constants.
        self._programs: dict[Hashable, _RunnableTrace] = {}

    def __call__(self, *trees: Tree) -> Tree:
        """Return the function's result for these trees."""
        tensors: list[Tensor] = []
        with torch.set_grad_enabled(False):
            program = self._find_program(trees, tensors, is_step=False, rechecks=True)
            return unflatten_like(program.result_structure, program.call(*tensors))

    def prepare_step(self, trees: Tree) -> tuple[FlatFunction, bool]:
        """Return the traced step for these arguments' shapes, and whether a recheck is due.

        The step takes flat tensors. It is traced and checked on first use.
        """
        program = self._find_program(trees, [], is_step=True, rechecks=False)
        return program.call, self._is_check_due(program)

    def recheck_step(self, trees: Tree) -> None:
        """Compare the traced step with the eager one on these arguments, if that is due."""
        self._find_program(trees, [], is_step=True, rechecks=True)

    def scan(self, state: Tree, each: Tree, rest: Tree) -> Tree:
        """Run the traced step once per row of `each` and return the last state, like `trees.scan`.

        The graph is looked up anew until a step leaves the memory layout of the state unchanged.
        No argument is changed, but a step may overwrite what the step before it has allocated.

        Raises:
            TaskCanceled: The caller no longer waits for this thread's result.
        """
        state_leaves = list(leaves(state))
        shared = list(leaves(rest))
        previous_layout = None
        is_layout_stable = False
        next_step = None
        is_due = False
        steps = [*iter_leaf_rows(each)]
        with torch.set_grad_enabled(False):
            for row in steps:
                raise_if_canceled()
                if not is_layout_stable:
                    layout = build_shape_key(state_leaves)
                    is_layout_stable = layout == previous_layout
                    previous_layout = layout
                step = next_step
                if step is None or not is_layout_stable:
                    step, is_due = self.prepare_step(
                        (unflatten_like(state, state_leaves), unflatten_like(each, row), rest)
                    )
                    next_step = step.in_place if isinstance(step, InPlaceCpuStep) else step
                if is_due and row is steps[0 if self._status.is_huge else -1]:
                    trees = unflatten_like(state, state_leaves), unflatten_like(each, row), rest
                    self.recheck_step(trees)
                state_leaves = step(*state_leaves, *row, *shared)
        return unflatten_like(state, state_leaves)

    def _find_program(
        self, trees: Tree, tensors: list[Tensor], is_step: bool, rechecks: bool
    ) -> _RunnableTrace:
        """Return the program for these arguments' shapes; trace and check it if it is new.

        The leaves of the arguments `trees` are appended to `tensors`. The result of a step is the
        next value of its first argument. With `rechecks`, a cached program is checked again if that
        is due.
        """
        program = self._programs.get(key := collect_leaves_and_build_key(trees, tensors))
        if program is None or (rechecks and self._is_check_due(program)):
            with USER_CODE_LOCK:
                # Another thread may have checked it meanwhile.
                if self._programs.get(key) is program:
                    eager = EagerReferenceCall(
                        self._call_with_fixed_seed, trees, is_step, self._status.layout
                    )
                    self._programs[key] = self._check_within_memory(program, eager)
                return self._programs[key]
        return program

    def _is_check_due(self, program: _RunnableTrace) -> bool:
        """Return whether a program must be compared with the eager function again."""
        return program.checked_round not in (None, self._status.last_check_round)

    def _check_within_memory(
        self, program: _RunnableTrace | None, eager: EagerReferenceCall
    ) -> _RunnableTrace:
        """Check a program against the eager call; raise NotTraceable if memory runs out.

        A smaller batch is not an option, because a trace's shapes are fixed.
        """
        try:
            return retry_with_smaller_batches(lambda _: self._check_program(program, eager), 1)
        except MemoryError:
            raise NotTraceable("there is not enough memory to check a trace") from None

    def _check_program(
        self, program: _RunnableTrace | None, eager: EagerReferenceCall
    ) -> _RunnableTrace:
        """Check a program against the eager call and return it; build it first if it is None."""
        status = self._status
        # After a resume, a new graph has been in use since the last scheduled check.
        first_affected = (program and program.checked_round) or find_last_trace_check_round(
            status.round_number - 1
        )
        # A step that is new in the last round has no later round for its second check.
        checked = (
            0 if program is None and eager.is_step and status.is_last else status.last_check_round
        )
        # A GPU uses TF32 in only some algorithms, and compiled kernels keep the flags of the run.
        # So either setting may prove a program. Threads on a CPU share the flags.
        is_cpu = next(leaves(eager.trees)).is_cpu
        differing_name = ""
        for precision in (
            (nullcontext, use_full_precision) if is_cpu else (use_full_precision, nullcontext)
        ):
            # This comes before tracing, which would fill a cache with tensors that have no values.
            with precision():
                expected = eager.function(*eager.trees)
            try:
                program = program or self._build_program(eager.trees)
            except NotTraceable as error:
                if eager.is_step:
                    raise
                log.info("%s is not recorded: %s", self._function, error)
                self.untraceable_reason = str(error)
                return self._wrap_function(eager.trees, expected)
            with precision():
                differing_name = eager.find_difference(
                    expected, _run_with_fixed_seed(program, eager.trees), program.epsilon
                )
            if not differing_name:
                return program._replace(checked_round=checked)
        raise TraceMismatch(differing_name, first_affected)

    def _build_program(self, trees: Tree) -> _RunnableTrace:
        """Trace the function for these arguments, or reuse a recording, and apply the backend."""
        graph, result = self._recordings.pop(build_shape_key(trees), None) or trace.trace_function(
            self._function, trees
        )
        dtypes = {getattr(node.meta.get("val"), "dtype", None) for node in graph.graph.nodes}
        coarse = dtypes & {torch.bfloat16, torch.float16, torch.float32}
        epsilon = max((torch.finfo(dtype).eps for dtype in coarse if dtype), default=0.0)
        if any(is_quantized_operation(node.target) for node in graph.graph.nodes):
            epsilon = max(epsilon, QUANTIZED_EPSILON)
        return _RunnableTrace(
            self._backend(graph, [t.detach() for t in leaves(trees)]), result, epsilon
        )

    def _call_with_fixed_seed(self, *trees: Tree) -> Tree:
        """Call the function eagerly with a fixed random seed."""
        with _fixed_seed_context(trees):
            return self._function(*trees)

    def _wrap_function(self, trees: Tree, result: Tree) -> _RunnableTrace:
        """Return a fallback program that calls the untraced function on flat tensors."""
        arguments, result = tree_map(lambda _: None, (trees, result))

        def call(*tensors: Tensor) -> list[Tensor]:
            with USER_CODE_LOCK:
                return list(leaves(self._function(*unflatten_like(arguments, tensors))))

        return _RunnableTrace(call, result)


def _run_with_fixed_seed(runnable_trace: _RunnableTrace, arguments: Tree) -> Tree:
    """Run a trace on `arguments` with a fixed seed, for comparison with the eager result.

    If the trace has an in-place variant, that variant runs on a copy of the state, so that the
    comparison covers its additional graph optimizations.
    """
    call = runnable_trace.call
    if isinstance(call, InPlaceStep):
        call = call.in_place
        arguments = (tree_map(Tensor.clone, arguments[0]), arguments[1:])
    with _fixed_seed_context(arguments):
        return unflatten_like(runnable_trace.result_structure, call(*leaves(arguments)))


def _fixed_seed_context(device_source: Tree) -> AbstractContextManager[None]:
    """Return a context that seeds the random generators with 0, for `device_source`'s device.

    User code then draws the same random numbers in a traced and in an eager call.
    """
    return use_seeded_global_generators(
        next(leaves(device_source)).new_zeros((), dtype=torch.int64)
    )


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

        `expected` is the function's result, and `actual` the trace's. `epsilon` is the machine
        epsilon of the coarsest dtype in which the function computes.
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
        floor = _MARGIN * eps * (sizes + changes.amax(0))
        # A gradient that should be zero, as of a bias before BatchNorm, is what rounding leaves of
        # a long sum whose terms have the size of the others'.
        residue = _RESIDUE * eps * changes.amax(0)
        floor = floor + residue * (changes <= floor + residue)
        # An eager result whose norm overflows means that the client has diverged either way.
        errors = errors.masked_fill((errors <= tolerance * changes + floor) | ~sizes.isfinite(), 0)
        rows = zip(self._split_by_parameter(path, eager), errors, strict=True)
        return {(path, name): error for name, error in rows if error.any()}

    def _drop_rounding_differences(
        self, excess: dict[tuple[str, str], Tensor], eager: dict[str, Tensor], trees: Tree
    ) -> dict[tuple[str, str], Tensor]:
        """Keep only the differences that exceed the effect of perturbing the eager call.

        `excess` comes from `_measure_excess`, `eager` has the unperturbed results by path, and
        `trees` are the perturbed arguments.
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
