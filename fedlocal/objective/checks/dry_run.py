"""Call a user's model and loss on one batch, report failures, and retry when out of memory."""

import gc
import re
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from traceback import walk_tb
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from fedlocal.data.arrays import format_dtype
from fedlocal.data.lazy.inputs import LAST_READ_EXAMPLE, CollatedInputs
from fedlocal.objective.criteria import Criterion
from fedlocal.objective.loss_context import takes_context
from fedlocal.objective.losses import squared_error
from fedlocal.objective.network.forward import (
    FORWARD_ADVICE,
    Task,
    assemble_model_batch,
    call_model,
)
from fedlocal.objective.precision import call_in_at_least_float32
from fedlocal.objective.randomness.seeding import RandomFunctionLog, use_seeded_global_generators
from fedlocal.utils.checks import HookError
from fedlocal.utils.machine.memory import is_out_of_memory
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# torch's error message for an image whose number of channels does not match the layer.
_CHANNEL_ERROR_PATTERN = re.compile(r"to have (\d+) channels, but got")
# A dtype of 16 bits in torch's error messages.
_HALF_DTYPE_PATTERN = re.compile(r"BFloat16|Half")
# Beginning of torch's warning that a loss broadcasts its output and target.
_BROADCAST_WARNING = "Using a target size"
# Random key of the dry runs. Any value will do: equal keys must give equal results.
TRIAL_SEED = 20_261_128


class DryRunResult(NamedTuple):
    """The result of one call of a model and its loss.

    Attributes:
        output: The model's output.
        loss: The loss, [].
        drawn: The random functions of torch that the model and the loss called.
    """

    output: Tensor
    loss: Tensor
    drawn: list[Any]


@dataclass(frozen=True)
class DryRun:
    """A model, a loss and one batch, for testing the user's code before training starts.

    Its methods call the model and the loss, and report a failure as a one-line ValueError.

    Attributes:
        model: A copy of the model, which the calls may change.
        loss: (output, targets) -> scalar.
        inputs: Inputs of the model, [B, ...].
        targets: Targets of the loss, [B, ...].
        task: Calls the model on a batch of any structure; None calls `model(inputs)`.
    """

    model: nn.Module
    loss: Callable[[Tensor, Tensor], Tensor]
    inputs: Tensor
    targets: Tensor
    task: Task | None = None

    @property
    def smaller_batch_size(self) -> int:
        """A second batch size to try; with a task it keeps the parity, for collation in pairs."""
        return max(2, len(self.inputs) - (1 if self.task is None else 2))

    def select(self, rows: slice) -> DryRun:
        """Return a dry run that is restricted to these examples."""
        return replace(self, inputs=self.inputs[rows], targets=self.targets[rows])

    def split(self, size: int) -> list[DryRun]:
        """Split into dry runs of at most `size` examples that together cover all examples."""
        return [*map(self.select, make_equal_size_batch_slices(len(self.inputs), size))]

    def compute_gradients(self, loss: Tensor) -> dict[str, Tensor | None]:
        """Compute the gradient of each trained parameter, None where the loss has none."""
        trained = {name: p for name, p in self.model.named_parameters() if p.requires_grad}
        with translate_user_errors("the gradient of the loss fails"):
            found = torch.autograd.grad(loss, [*trained.values()], allow_unused=True)
        return dict(zip(trained, found, strict=True))

    def run_model_and_loss(self, needs_gradients: bool = True) -> DryRunResult:
        """Call model and loss; random numbers are the same in every call."""
        key = torch.tensor(TRIAL_SEED, device=self.inputs.device)
        batch = self.read_batch()
        with (
            torch.set_grad_enabled(needs_gradients),
            use_seeded_global_generators(key),
            RandomFunctionLog(key.device) as drawing,
        ):
            output, targets = self.call_model(batch)
            return DryRunResult(output, self.compute_loss(output, targets), drawing.functions)

    def read_batch(self, rows: slice = slice(None)) -> Any:
        """Return a copy of these examples as a batch, which the model may modify."""
        return assemble_model_batch(self.inputs[rows].clone(), self.targets[rows].clone())

    def compute_output(self) -> Tensor:
        """Compute the model's output on the batch, [B, ...]."""
        return self.call_model(self.read_batch())[0]

    def call_model(self, batch: Any) -> tuple[Tensor, Tensor]:
        """Call the model on a batch from `assemble_model_batch`; return output and targets."""
        about = f"a batch of shape {list(self.inputs.shape)} ({self.inputs.dtype})"
        if isinstance(self.inputs, CollatedInputs):
            about = f"the batch that begins with {LAST_READ_EXAMPLE.get()}"
        forward = self.task and self.task.forward
        with translate_user_errors(f"the model fails on {about}", self._suggest_model_fix, forward):
            output, targets = call_model(self.task, self.model, batch)
        if self.task:
            return output, targets
        if not isinstance(output, Tensor):
            raise ValueError(
                f"the model returns a {type(output).__name__}, but the loss needs one tensor;"
                f" {FORWARD_ADVICE}"
            )
        if output.dim() == 0 or len(output) != len(self.inputs):
            advice = ""
            if output.dim() == 2 and len(output) == self.targets.numel():
                advice = "; for scoring flattened outputs, let forward= return flattened targets"
            elif len(self.inputs) == 1:
                advice = "; squeeze() drops that dimension of a single example: use squeeze(1)"
            raise ValueError(
                f"the model's output for {len(self.inputs)} examples has the shape"
                f" {list(output.shape)}; its first dimension must be that of the batch{advice}"
            )
        return output, targets

    def _suggest_model_fix(self, reason: str) -> str:
        """Return advice for the model's error message `reason`; "" if there is none."""
        if "more than 1 value per channel" in reason:
            return (
                "; batches need 2 examples or more: use a larger batch_size and clients with more"
                " examples, or a model without batch normalization"
            )
        if "1D CPU int64 tensor" in reason:
            return "; all tensors of a batch are on the run's device: pass lengths.cpu()"
        if _HALF_DTYPE_PATTERN.search(reason) and any(
            p.element_size() == 2 for p in self.model.parameters()
        ):
            return "; to compute in float32 with frozen parameters of 16 bits, set frozen_dtype"
        if not self.inputs.is_floating_point():
            low = int(self.inputs.min())
            high = int(self.inputs.max())
            if "index out of range" in reason:
                return f"; tokens are {low} to {high} here: give the embedding more entries"
            if "no padding token" in reason:
                return "; set model.config.pad_token_id to the token that pads your texts"
            if re.search("long|float|double|dtype|int64", reason, re.IGNORECASE):
                return "; if the model takes numbers and not tokens, pass x.float()"
            return ""
        channels = _CHANNEL_ERROR_PATTERN.search(reason)
        if channels and self.inputs.dim() == 4 and self.inputs.shape[-1] == int(channels[1]):
            return "; if the channels are the last dimension, pass x.permute(0, 3, 1, 2)"
        if channels and channels[1] == "1" and self.inputs.shape[-3:-2] == (3,):
            return "; dataset.channels=1 reads a folder of images as gray"
        return ""

    def compute_loss(self, output: Tensor, targets: Tensor) -> Tensor:
        """Compute the loss; raise a one-line ValueError if it fails or is not a real scalar."""
        shapes = f"output {list(output.shape)} and targets {list(targets.shape)}"
        about = f"the loss fails on {shapes} ({targets.dtype})"
        suggest_fix = partial(_suggest_loss_fix, self.loss, output, targets)
        try:
            with translate_user_errors(about, suggest_fix), warnings.catch_warnings():
                # For shapes [n, 1] and [n], torch only warns, and computes n x n differences.
                warnings.filterwarnings("error", message=_BROADCAST_WARNING)
                value = call_in_at_least_float32(self.loss, output, targets.clone())
        except ValueError as error:
            cause = error.__cause__
            if isinstance(cause, UserWarning) and str(cause).startswith(_BROADCAST_WARNING):
                raise ValueError(_describe_shape_mismatch(output, targets)) from error
            is_builtin = isinstance(self.loss, Criterion) or self.loss is squared_error
            if isinstance(cause, ValueError) and is_builtin:
                # The loss's own message is complete.
                raise cause from cause.__cause__
            raise
        if isinstance(value, Tensor) and value.is_complex():
            raise ValueError(
                f"the loss is {format_dtype(value.dtype)}, and a loss must be real; return"
                " value.real or value.abs()"
            )
        if not isinstance(value, Tensor) or value.dim() or not value.is_floating_point():
            returned = list(value.shape) if isinstance(value, Tensor) else type(value).__name__
            raise ValueError(
                f"the loss must return one number as a tensor without dimensions, got {returned}"
                f" for {shapes}; take the mean over the batch"
            )
        return value


def check_loss_broadcasting(loss: Callable[..., Tensor], output: Tensor, targets: Tensor) -> None:
    """Raise ValueError if the loss broadcasts outputs [B, 1] and targets [B] to a square [B, B]."""
    shapes = {tuple(output.shape), tuple(targets.shape)}
    one_column = output.dim() != targets.dim() and len({s[:1] for s in shapes}) == 1
    if not one_column or not targets.is_floating_point() or output.numel() != targets.numel():
        return
    # With distinct outputs and targets, a loss of pairs changes when the targets are reordered.
    count = torch.arange(output.numel(), dtype=output.dtype, device=output.device)
    outputs = (0.1 * count).reshape(output.shape)
    values = count.square().reshape(targets.shape)
    variants = values, values.flip(0), torch.zeros_like(values)
    ordered, shuffled, zeroed = (call_in_at_least_float32(loss, outputs, one) for one in variants)
    reads_targets = not torch.equal(ordered, zeroed)
    if len(output) > 1 and reads_targets and torch.allclose(ordered, shuffled, rtol=1e-5, atol=0):
        raise ValueError(_describe_shape_mismatch(output, targets))


def _suggest_loss_fix(loss: Any, output: Tensor, targets: Tensor, reason: str) -> str:
    """Return advice for the loss's error message `reason`; "" if there is none."""
    # In evaluations the loss is a partial, with its context already bound to None.
    if "'NoneType' object" in reason and takes_context(getattr(loss, "func", loss)):
        return "; context is None in evaluations: compute the loss without the context then"
    if "size" in reason and output.shape == (*targets.shape, 1):
        return f"; give both the same shape: y.unsqueeze({targets.dim()})"
    if "not implemented for 'Long'" in reason:
        return "; a loss is called with (output, target), in this order"
    return ""


def _describe_shape_mismatch(output: Tensor, targets: Tensor) -> str:
    """Return the error message for a loss that broadcasts outputs and targets of unequal shapes."""
    shapes = f"output {list(output.shape)} and targets {list(targets.shape)}"
    square = f"the loss compares every output with every target: {shapes} are broadcast to a square"
    if output.shape == (*targets.shape, 1):
        last = targets.dim()
        return f"{square}; give both the same shape: y.unsqueeze({last}) or output.squeeze({last})"
    if targets.shape == (*output.shape, 1):
        last = output.dim()
        return f"{square}; give both the same shape: y.squeeze({last}) or output.unsqueeze({last})"
    advice = (
        "give both the same shape"
        if targets.is_floating_point()
        else "for class indices use a classification loss, such as cross_entropy"
    )
    return f"the loss compares numbers element-wise, and {shapes} differ in shape; {advice}"


@contextmanager
def translate_user_errors(
    message_prefix: str, get_advice: Callable[[str], str] = lambda _: "", function: Any = None
) -> Iterator[None]:
    """Convert an exception of the user's code to a one-line ValueError.

    Args:
        message_prefix: First words of the message, which name the call that failed.
        get_advice: Maps the original error's text to advice that starts with a semicolon, or to "".
        function: A function whose failing line the message names, or None.
    """
    try:
        yield
    except Exception as error:
        kind = "" if isinstance(error, HookError) else f"{type(error).__name__}: "
        code = getattr(function, "__code__", None)
        frames = walk_tb(error.__traceback__)
        lines = [
            f"{Path(at.f_code.co_filename).name}, line {n}: "
            for at, n in frames
            if at.f_code is code
        ]
        first_line = (str(error).splitlines() or [""])[0]
        reason = "".join(lines[:1]) + kind + first_line
        raise ValueError(f"{message_prefix}: {reason}{get_advice(reason)}") from error


def compute_gradient_check_batch_limit(batch_size: int) -> int:
    """Return the largest batch size for the model checks with gradients that precede training.

    It stays close to the training `batch_size`, to bound the memory that the checks need.
    """
    # A trial also takes one example less, and a model may refuse less than the run's batch.
    return max(3, batch_size + 1)


def compute_forward_check_batch_limit(eval_batch_size: int) -> int:
    """Return the largest batch size for the forward-only model checks that precede training.

    It is `eval_batch_size`, the batch size of the run's evaluations, but at least 8.
    """
    return max(8, eval_batch_size)


def make_equal_size_batch_slices(num_examples: int, batch_size: int) -> list[slice]:
    """Return slices of length `batch_size` that cover `num_examples`; the last two may overlap.

    >>> ["abcdefgh"[rows] for rows in make_equal_size_batch_slices(8, 3)]
    ['abc', 'def', 'fgh']
    """
    last = max(0, num_examples - batch_size)
    return [slice(start, start + batch_size) for start in (*range(0, last, batch_size), last)]


def retry_with_smaller_batches[Result](
    run_with_batch_size: Callable[[int], Result], initial_batch_size: int, min_batch_size: int = 1
) -> Result:
    """Return the result of `run_with_batch_size`; retry with a smaller batch when out of memory.

    The first batch size is `initial_batch_size`. The retries use decreasing powers of two, down to
    `min_batch_size`.

    Raises:
        MemoryError: The first call ran out of memory, and no smaller batch size succeeded.
    """
    shortage = ""
    powers = (
        1 << exponent for exponent in reversed(range(int(initial_batch_size - 1).bit_length()))
    )
    for attempt in (initial_batch_size, *(power for power in powers if power >= min_batch_size)):
        try:
            return run_with_batch_size(attempt)
        except Exception as error:
            # A check's own error has no `__cause__`. Others may be due to the retry's small batch.
            is_verdict = isinstance(error, ValueError) and error.__cause__ is None
            if is_out_of_memory(error):
                shortage = str(error) or "out of memory"
            elif is_verdict or not shortage:
                raise
            else:
                shortage += f"; with {attempt} examples: {error}"
        # The frames of the error hold the trial's tensors, often in a cycle.
        gc.collect()
    raise MemoryError(shortage)


def run_check_or_skip_on_oom[Result, Fallback](
    subject: str,
    trial: Callable[[int], Result],
    size: int = 1,
    least: int = 1,
    fallback: Fallback = None,
) -> Result | Fallback:
    """Run a check, with smaller batches when out of memory; if none fits, warn and skip it.

    Args:
        subject: Completes the warning "skipped the check ...".
        trial: Runs the check with a given batch size, and returns its result.
        size: The first batch size to try.
        least: The smallest batch size to try.
        fallback: The result if the check is skipped.
    """
    try:
        return retry_with_smaller_batches(trial, size, least)
    except MemoryError:
        log.warning("not enough memory: skipped the check %s", subject)
        return fallback


def raise_if_out_of_memory(error: Exception) -> None:
    """Re-raise `error` if it is an out-of-memory error.

    Model checks call this in their exception handlers, so that a lack of memory leads to a retry
    with a smaller batch and is not mistaken for a defect of the model.
    """
    if is_out_of_memory(error):
        raise error


@contextmanager
def suppress_errors_except_oom() -> Iterator[None]:
    """Suppress all errors of a user's code except out-of-memory errors."""
    try:
        yield
    except Exception as error:
        raise_if_out_of_memory(error)
