"""The context that a loss may read in a local step, besides the output and the target.

A loss that asks for it receives a `LossContext` in local steps, and None in evaluations, which have
no client. The context is the third argument: either a required argument named `context`, or an
argument of any name that is annotated as `LossContext`. An optional `context` without that
annotation is an ordinary setting of the user's loss.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property, partial
from inspect import Parameter
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.utils.parametrize import is_parametrized

from fedlocal.utils.checks import did_you_mean
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.torch_private import count_inplace_writes
from fedlocal.utils.user_code import read_signature
from fedlocal.vectors.trees import Tree, is_absent

log = get_logger(__name__)

# (output [B, ...], target [B, ...], context) -> scalar.
ContextLoss = Callable[[Tensor, Tensor, "LossContext | None"], Tensor]

_POSITIONAL_KINDS = Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD


class ClientContext(NamedTuple):
    """The per-client tensors that losses such as MOON read through their `LossContext`.

    Attributes:
        received: Shared parameters that the client received at the start of the round, [P].
        previous: Shared parameters at the end of the client's last round, [P]; before its first
            round, the initial parameters. () if the loss has `reads_previous = False`.
        own: Personal parameters and buffers at the start of the round (`gradients.LocalParts`).
        label_counts: The client's number of examples of each class, [C]; () for regression.
    """

    received: Tensor
    previous: Tree
    own: Tree
    label_counts: Tree = ()


class LayerCall(NamedTuple):
    """Record of a module's most recent call.

    Attributes:
        input: The module's first input.
        output: The module's output.
        is_last: Whether the module is an innermost layer with weights: it has parameters of its
            own, and none of its called submodules has. The final such call is the model's last
            layer.
        version: Version counter of the output after the call, to detect later in-place changes.
    """

    input: Any
    output: Any
    is_last: bool
    version: int


class ForwardPass(NamedTuple):
    """The result of a model's forward pass on a batch.

    Attributes:
        output: The model's output, [B, ...].
        layers: The input and output of each layer by name, in the order of the calls.
    """

    output: Tensor
    layers: dict[str, LayerCall]

    def features(self, layer: str | None = None) -> Tensor:
        """Return the output of `layer`, [B, ...]; for None, the input of the last layer.

        Raises:
            ValueError: The model has no such layer, or its output is no tensor or was overwritten.
        """
        # The configuration reads "0" as a number.
        layer = None if layer is None else str(layer)
        if layer is None:
            last = [one.input for one in self.layers.values() if one.is_last][-1:]
            if not last or not isinstance(last[0], Tensor):
                raise ValueError(
                    "the model's last layer does not take a tensor as its input; name a layer:"
                    f" {_format_layer_names(self.layers)}"
                )
            return self._to_output_dtype(last[0])
        if layer not in self.layers:
            close = did_you_mean(layer, self.layers)
            raise ValueError(
                f"no layer is named {layer!r}{close}; there are {_format_layer_names(self.layers)}"
            )
        call = self.layers[layer]
        if not isinstance(call.output, Tensor):
            kind = type(call.output).__name__
            raise ValueError(
                f"the layer {layer} returns a {kind} and not a tensor; name another layer"
            )
        if count_inplace_writes(call.output) != call.version:
            raise ValueError(
                f"the output of the layer {layer} is overwritten by a later layer; build the later"
                " layer without inplace=True, or name the later layer instead"
            )
        return self._to_output_dtype(call.output)

    def _to_output_dtype(self, features: Tensor) -> Tensor:
        """Return features in the dtype of the output, which autocast lowers inside the model."""
        return features.to(self.output.dtype) if features.is_floating_point() else features


class OtherModel:
    """A reference model, the global or the client's previous one, that a loss can compare with.

    It is not trained. It runs on the current batch once, when the loss first reads `output` or
    `features`.

    Attributes:
        parameters: The model's values of the trained parameters, by name.
    """

    def __init__(self, parameters: dict[str, Tensor], run: Callable[[], ForwardPass]) -> None:
        """Store the trained parameters by name, and a function that runs the forward pass."""
        self.parameters = parameters
        self._run = run

    @cached_property
    def _forward_pass(self) -> ForwardPass:
        """The forward pass, computed on first access."""
        return self._run()

    @property
    def output(self) -> Tensor:
        """Output of the model, [B, ...]."""
        return self._forward_pass.output

    def features(self, layer: str | None = None) -> Tensor:
        """Return the output of `layer`, [B, ...]; for None, the input of the last layer."""
        return self._forward_pass.features(layer)


class LossContext:
    """The features, models and label counts that a loss can read during a local step.

    A loss receives the context if its third argument is required and named `context`, or is
    annotated as `LossContext`. In evaluations the argument is None. The run builds the context, so
    you do not call the constructor.

    `features` and `parameters` belong to the model in training, and have gradients. `received` and
    `previous` process the same batch without gradients, once per step and only if the loss reads
    them. The context does not contain the batch's inputs, the client's id or the round.

    Attributes:
        parameters: Trained parameters of the model by name, as in `named_parameters()`.

    >>> def distill(output, target, context):
    ...     loss = F.cross_entropy(output, target)
    ...     if context is None:
    ...         return loss
    ...     return loss + F.mse_loss(output, context.received.output)
    """

    def __init__(
        self,
        own: ForwardPass,
        parameters: dict[str, Tensor],
        target: Tensor,
        known: ClientContext,
        other: Callable[[Tensor], OtherModel],
    ) -> None:
        # `own` is the forward pass of the model in training, and `other` returns another model from
        # its shared parameters [P].
        self.parameters = parameters
        self._own = own
        self._target = target
        self._known = known
        self._other = other

    def features(self, layer: str | None = None) -> Tensor:
        """Return the output of a layer of the model in training, [B, ...].

        Args:
            layer: Name of the layer, as in `named_modules()`. None selects the input of the last
                layer that has parameters.

        Raises:
            ValueError: The model has no such layer, or its output is no tensor or was overwritten.
        """
        return self._own.features(layer)

    @cached_property
    def received(self) -> OtherModel:
        """The global model that the client received in this round, applied to the batch."""
        return self._other(self._known.received)

    @cached_property
    def previous(self) -> OtherModel:
        """The model that the client's last round ended with; at first, the initial model.

        Raises:
            ValueError: The loss has set `reads_previous = False`.
        """
        if not isinstance(self._known.previous, Tensor):
            raise ValueError("context.previous is not kept: the loss has reads_previous = False")
        return self._other(self._known.previous)

    @property
    def label_counts(self) -> Tensor:
        """Number of the client's examples of each class of the output, [C].

        Raises:
            ValueError: The targets are not class indices.
        """
        counts = self._known.label_counts
        if is_absent(counts):
            raise ValueError("context.label_counts needs classes, but the targets are numbers")
        # Pad for classes that no client has, and drop the counts of larger, ignored targets.
        wanted = infer_num_classes(self._own.output, self._target, len(counts))
        return F.pad(counts, (0, wanted - len(counts)))


def infer_num_classes(output: Tensor, target: Tensor, otherwise: int) -> int:
    """Infer the number of classes from the shapes; return `otherwise` if they do not show it.

    >>> from torch import zeros
    >>> infer_num_classes(zeros(8, 3), zeros(8), 7)
    3
    """
    shape = tuple(output.shape)
    for axis in (-1, 1):
        if len(shape) > 1 and shape[:axis] + shape[axis:][1:] == tuple(target.shape):
            # One logit is that of class 1 against class 0.
            return max(2, shape[axis])
    return otherwise


@contextmanager
def record_layers(model: nn.Module) -> Iterator[dict[str, LayerCall]]:
    """Yield a dict that records each submodule's latest input and output in the block, by name.

    A model without submodules is recorded itself, under the empty name.
    """
    layers: dict[str, LayerCall] = {}

    def collect(name: str, module: nn.Module, args: Any, kwargs: Any, output: Any) -> None:
        inside = (one for other, one in layers.items() if other.startswith(f"{name}."))
        has_weights = any(True for _ in module.parameters(recurse=False)) or is_parametrized(module)
        is_last = has_weights and not any(one.is_last for one in inside)
        layers.pop(name, None)
        first = next(iter((*args, *kwargs.values())), None)
        version = count_inplace_writes(output) if isinstance(output, Tensor) else 0
        layers[name] = LayerCall(first, output, is_last, version)

    modules = [*model.named_modules()]
    parts = [(name, one) for name, one in modules[1:] if "parametrizations" not in name.split(".")]
    hooks = [
        module.register_forward_hook(partial(collect, name), with_kwargs=True)
        for name, module in parts or modules[:1]
    ]
    try:
        yield layers
    finally:
        for hook in hooks:
            hook.remove()


def _format_layer_names(layers: dict[str, LayerCall]) -> str:
    """Format the layer names for an error message."""
    return ", ".join(filter(None, layers)) or "none"


def bind_trial_context(
    loss: ContextLoss,
    known: ClientContext,
    layers: dict[str, LayerCall],
    parameters: dict[str, Tensor],
) -> Callable[[Tensor, Tensor], Tensor]:
    """Bind a stand-in `LossContext` to a loss, so that the loss can be tested before training.

    The returned function takes (output, target). In its context, the global and the previous model
    both return the detached output and features of the current model. `layers` is the result of
    `record_layers`, and `parameters` holds the trained parameters by name, without gradients.
    """

    def detach(value: Any) -> Any:
        return value.detach() if isinstance(value, Tensor) else value

    def in_context(output: Tensor, target: Tensor) -> Tensor:
        result = ForwardPass(output, layers)
        needs_gradient = getattr(loss, "trains_features", False) and torch.is_grad_enabled()
        if needs_gradient and not result.features(cast(Any, loss).layer).requires_grad:
            raise ValueError(
                f"loss {type(loss).__name__} trains the model's features, but these depend on no"
                " trained parameter: the features of a one-layer model are its inputs; use a deeper"
                " model, or name a later layer"
            )
        detached = {
            name: one._replace(input=detach(one.input), output=detach(one.output))
            for name, one in layers.items()
        }
        other = OtherModel(parameters, lambda: ForwardPass(output.detach(), detached))
        return loss(output, target, LossContext(result, parameters, target, known, lambda _: other))

    return in_context


def takes_context(loss: Callable[..., Tensor]) -> bool:
    """Return whether a loss has an argument for a `LossContext`.

    >>> takes_context(lambda output, target, context: output.mean())
    True
    >>> takes_context(lambda output, target, context=None: output.mean())
    False
    """
    return _find_context_argument(loss) is not None


def drop_context_argument(loss: Callable[..., Tensor]) -> Callable[[Tensor, Tensor], Tensor]:
    """Adapt a loss to the signature (output, target), with which evaluations call it.

    A required `LossContext` argument is bound to None. Any other loss is returned unchanged.
    """
    argument = _find_context_argument(loss)
    if argument is None or argument.default is not Parameter.empty:
        return loss
    return partial(loss, **{argument.name: None})


def warn_of_unannotated_context(loss: Callable[..., Tensor]) -> None:
    """Warn if a loss has an optional argument `context` that will not get the `LossContext`."""
    argument = _get_signature_parameters(loss).get("context")
    is_positional = argument is not None and argument.kind in _POSITIONAL_KINDS
    if is_positional and _find_context_argument(loss) is None:
        log.warning(
            "loss %s: its optional argument context is treated as an ordinary setting; annotate"
            " the argument as LossContext to receive the client's context",
            get_loss_name(loss),
        )


def get_loss_name(loss: Callable[..., Tensor]) -> str:
    """Return the name of a loss for messages."""
    function = getattr(loss, "func", loss)
    return getattr(function, "__name__", type(function).__name__)


def _find_context_argument(loss: Callable[..., Tensor]) -> Parameter | None:
    """Return the parameter of a loss's signature that receives the `LossContext`, or None.

    Raises:
        ValueError: The context is not the third argument, or the loss requires a third argument
            that is not a context.
    """
    arguments = [*_get_signature_parameters(loss).values()]
    third = next((each for each in arguments[2:3] if each.kind in _POSITIONAL_KINDS), None)
    for other in arguments:
        if other is not third and _has_context_annotation(other):
            raise ValueError(
                f"the loss {get_loss_name(loss)} has its LossContext in a position other than"
                f" the third; write (output, target, {other.name}, ...)"
            )
    if third is None or _has_context_annotation(third):
        return third
    required = [
        each.default is Parameter.empty for each in arguments if each.kind in _POSITIONAL_KINDS
    ]
    if third.name == "context":
        is_context = required[2] or third.annotation in (Any, "Any")
        return third if is_context or _takes_context_in_class_hierarchy(loss) else None
    if sum(required) == 3 and not isinstance(loss, nn.Module):
        raise ValueError(
            f"the loss {get_loss_name(loss)} needs a third argument {third.name}; name it"
            " context to receive the client's LossContext, or give it a default"
        )
    return None


def _get_signature_parameters(loss: Callable[..., Tensor]) -> Mapping[str, Parameter]:
    """Return the parameters of a loss's signature by name; {} if it has no signature."""
    try:
        return read_signature(loss.forward if isinstance(loss, nn.Module) else loss).parameters
    except TypeError, ValueError:
        # Functions implemented in C have no signature.
        return {}


def _has_context_annotation(argument: Parameter) -> bool:
    """Return whether a parameter's type annotation mentions `LossContext`."""
    # The annotation may be a string, or a union of types.
    return re.search(r"\bLossContext\b", str(argument.annotation)) is not None


def _takes_context_in_class_hierarchy(loss: Callable[..., Tensor]) -> bool:
    """Return whether a loss module or one of its base classes takes a `LossContext` in `forward`.

    This recognizes a subclass of a loss such as `MOON` that overrides `forward` without
    annotations.
    """
    kinds = type(loss).__mro__ if isinstance(loss, nn.Module) else ()
    bases = [vars(kind)["forward"] for kind in kinds if "forward" in vars(kind)]
    return any(
        _has_context_annotation(each)
        for base in bases
        for each in _get_signature_parameters(base).values()
    )
