"""Call a model on a batch of any structure."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn

from fedlocal.data.lazy.inputs import LAST_READ_EXAMPLE, CollatedInputs
from fedlocal.objective.precision import MIXED_RESULTS_MESSAGE, is_precomputed_loss
from fedlocal.utils.checks import HookError
from fedlocal.vectors.global_rng import use_torch_seed_for_other_rngs

FORWARD_ADVICE = (
    "give a function f(model, batch) that returns (output, target) or the loss, as"
    " simulate(forward=f) or model.forward=mine.f"
)
# The function of a user: (model, batch) -> (output, target), or the mean loss of the batch.
ForwardFunction = Callable[[Any, Any], Any]


@dataclass(frozen=True, eq=False)
class Task:
    """Adapter that calls a model on a batch of any structure, such as a dict of tensors.

    It also holds facts about the model's outputs and targets, which a dry run (a test call before
    training) has determined.

    Attributes:
        forward: The user's `forward(model, batch)`; None takes a batch as (inputs..., targets).
        output: The output on one example, [1, ...], or a scalar loss; None without a dry run.
        targets: The targets of all training examples if `has_labels`, otherwise those of a few
            examples.
        has_labels: Whether the targets passed to the loss are the training set's stored labels.
        is_rowwise: Whether an output in eval mode is independent of the rest of its batch.
        check: Validates a batch's output and targets, and raises ValueError if they are invalid;
            None skips the validation.
        logit_count: The largest number of logits of one example; 0 if it is unknown.
        is_random: Whether two calls in eval mode gave different outputs for one batch.
        micro_batches: Number of micro-batches for gradient accumulation in the default
            `Method.train`.
    """

    forward: ForwardFunction | None = None
    output: Any = None
    targets: Any = None
    has_labels: bool = False
    is_rowwise: bool = True
    check: Callable[[Tensor, Tensor], None] | None = None
    logit_count: int = 0
    is_random: bool = False
    micro_batches: int = 1

    def run(self, model: nn.Module, batch: Any) -> tuple[Any, Any]:
        """Call the model; return (output, targets), or (loss, empty) if `forward` gives a loss."""
        if self.forward is None:
            output, targets = _call_with_batch_inputs(model, batch)
        else:
            with _preserve_train_eval_modes(model):
                result = self.forward(model, batch)
            output, targets = self._unpack_result(result)
        if self.check is not None and not is_precomputed_loss(output, targets):
            try:
                self.check(output, targets)
            except ValueError as error:
                raise HookError(
                    f"the batch that begins with {LAST_READ_EXAMPLE.get()}: {error}"
                ) from None
        return output, targets

    def _unpack_result(self, result: Any) -> tuple[Any, Any]:
        """Validate what the user's `forward` returned; return (output, targets) as in `run`."""
        if isinstance(result, Tensor) and result.dim() == 0 and result.is_floating_point():
            return result, result.new_empty(0)
        is_pair = isinstance(result, tuple | list) and len(result) == 2
        if is_pair and all(isinstance(one, Tensor) for one in result):
            result = self._restore_batch_axis(*result), result[1]
        if not is_pair or not all(isinstance(one, Tensor) and one.dim() for one in result):
            found = ", ".join(map(_describe_type, result if is_pair else [result]))
            raise HookError(
                f"forward returned ({found}); return two tensors (output, target) with a row for"
                " each example, or only the mean loss of the batch as a tensor without dimensions"
            )
        return result[0], result[1]

    def compute_tensors(self, model: nn.Module, batch: Any) -> tuple[Tensor, Tensor]:
        """Call the model; return (output, targets), or raise HookError if one is no tensor."""
        output, targets = self.run(model, batch)
        if not (isinstance(output, Tensor) and isinstance(targets, Tensor)):
            raise HookError(
                f"the model's output is a {type(output).__name__} and the targets are a"
                f" {type(targets).__name__}, but scores need two tensors; {FORWARD_ADVICE}"
            )
        # `squeeze()` drops the dimension of a batch of one; only `forward` may return a loss.
        if not (self.forward or output.dim()):
            output = output[None]
        return self._restore_batch_axis(output, targets), targets

    def _restore_batch_axis(self, output: Tensor, targets: Tensor) -> Tensor:
        """Put back the batch axis that a model's `squeeze()` removed from a batch of size 1."""
        if self.output is None or targets.shape[:1] != (1,):
            return output
        return output[None] if output.dim() == self.output.dim() - 1 else output


def take_scalar_loss(output: Tensor, targets: Tensor) -> Tensor:
    """Return `output` unchanged, as the loss function of a model that computes its own loss.

    `targets` is ignored. Raises HookError if `output` is not a scalar.
    """
    if output.dim():
        raise HookError(MIXED_RESULTS_MESSAGE)
    return output


def assemble_model_batch(inputs: Tensor, targets: Tensor) -> Any:
    """Assemble the batch object on which a model is called.

    If `inputs` is a `CollatedInputs`, which stands for examples of any structure, these examples
    are collated and `targets` is ignored. Otherwise the batch is the pair (inputs, targets).
    """
    return inputs.collate() if isinstance(inputs, CollatedInputs) else (inputs, targets)


def call_model(task: Task | None, model: nn.Module, batch: Any) -> tuple[Tensor, Tensor]:
    """Run a model's forward pass on a batch, and return (output, targets).

    `task` is the adapter for batches of any structure. If it is None, the batch must be a pair
    (inputs, targets).
    """
    if task is None:
        return model(batch[0]), batch[1]
    with use_torch_seed_for_other_rngs():
        return task.compute_tensors(model, batch)


def _call_with_batch_inputs(model: nn.Module, batch: Any) -> tuple[Any, Any]:
    """Call the model on a batch (inputs..., targets); return (output, targets).

    A single input that is a mapping, tuple or list is unpacked into arguments, unless it is a
    sequence of strings.
    """
    if not isinstance(batch, tuple | list) or len(batch) < 2:
        kind = type(batch).__name__
        raise HookError(f"a batch is a {kind}, and not (inputs..., targets); {FORWARD_ADVICE}")
    *inputs, targets = batch
    if len(inputs) == 1 and isinstance(inputs[0], Mapping):
        return model(**inputs[0]), targets
    is_nested = len(inputs) == 1 and type(inputs[0]) in (tuple, list)
    is_text = is_nested and all(isinstance(one, str) for one in inputs[0])
    if not is_nested or is_text:
        return model(*inputs), targets
    try:
        return model(*inputs[0]), targets
    except TypeError as error:
        if "positional argument" not in str(error):
            raise
        raise HookError(
            f"the {len(inputs[0])} parts of the input are passed as separate arguments, and"
            f" {error}; to pass them in another way, {FORWARD_ADVICE}"
        ) from error


@contextmanager
def _preserve_train_eval_modes(model: nn.Module) -> Iterator[None]:
    """Restore each layer's train or eval mode when the context exits.

    This guards against a user's `forward` that switches modes. If the model starts in eval mode,
    the values of its buffers are restored too.
    """
    modes = [(layer, layer.training) for layer in model.modules()]
    buffers = {} if model.training else {name: one.clone() for name, one in model.named_buffers()}
    yield
    for layer, training in modes:
        if layer.training != training:
            layer.training = training
    for name, buffer in model.named_buffers() if buffers else ():
        if name in buffers and buffer.shape == buffers[name].shape:
            buffer.data = buffers[name]


def _describe_type(value: Any) -> str:
    """Return a value's type name for an error message, with the shape if it is a tensor."""
    return f"Tensor {[*value.shape]}" if isinstance(value, Tensor) else type(value).__name__
