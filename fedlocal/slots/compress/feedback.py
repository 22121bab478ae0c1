"""Compressors that send later what they hold back: error feedback, error reset and triggers."""

from dataclasses import dataclass, replace
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from fedlocal.slots.component import Guarantee
from fedlocal.slots.compress.base import Compressor, Field, OptionalField
from fedlocal.slots.compress.wrappers import PerLayer, decode_with_contractive_scaling
from fedlocal.utils.checks import check_number
from fedlocal.vectors.trees import ParamSpec, Tree, select, tree_map


class FeedbackState(NamedTuple):
    """State of `ErrorFeedback`.

    Attributes:
        residual: The part of earlier model updates that compression has dropped, [P]. It is added
            to the next update.
        inner: State of the compressor.
    """

    residual: Tensor
    inner: Tree


@dataclass(frozen=True)
class ErrorFeedback(Compressor):
    """Error feedback: add what a compressor has dropped to the next vector that is sent.

    For a vector v and the residual e, a = v + e, the message is C(a), and e <- a - C(a).

    An unbiased compressor with relative variance omega is scaled by 1 / (1 + omega). Unscaled, the
    residual may grow without bound; scaled, the compressor is contractive with delta = 1 / (1 +
    omega) (Basu et al. 2019, https://arxiv.org/abs/1906.02367, lemma 2's remedy).

    Reference: Karimireddy et al. Error Feedback Fixes SignSGD. 2019.
    https://arxiv.org/abs/1901.09847

    Attributes:
        compressor: C, the compressor whose error is kept in the residual e.

    >>> from fedlocal.slots.compress import TopK
    >>> link = ErrorFeedback(TopK(0.5))
    >>> v = torch.tensor([1.0, 3.0])
    >>> _, state = link.encode(v, link.init(v), noise=v)
    >>> message, state = link.encode(v, state, noise=v)
    >>> state.residual
    tensor([2., 0.])
    """

    compressor: Compressor

    @property
    def requires(self) -> frozenset[Guarantee]:
        """`FRESH_PUBLIC_COPY`: with a copy kept across rounds the residual would count twice."""
        return frozenset({Guarantee.FRESH_PUBLIC_COPY})

    @property
    def lossless(self) -> bool:
        """Whether the inner compressor is lossless."""
        return self.compressor.lossless

    def bind(self, spec: ParamSpec) -> ErrorFeedback:
        return replace(self, compressor=self.compressor.bind(spec))

    def init(self, x: Tensor) -> FeedbackState:
        return FeedbackState(torch.zeros_like(x), self.compressor.init(x))

    def observe(self, state: FeedbackState, steps: Tensor, step_sum: Tensor) -> FeedbackState:
        return state._replace(inner=self.compressor.observe(state.inner, steps, step_sum))

    def noise_size(self, size: int) -> int:
        return self.compressor.noise_size(size)

    def encode(self, v: Tensor, state: FeedbackState, noise: Tensor) -> tuple[Tree, FeedbackState]:
        compensated = v + state.residual
        message, inner = self.compressor.encode(compensated, state.inner, noise)
        sent = self.decode(message, noise, v.shape[0])
        return message, FeedbackState(compensated - sent, inner)

    def decode(self, message: Tree, noise: Tensor, size: int) -> Tensor:
        return decode_with_contractive_scaling(self.compressor, message, noise, size)

    def layout(self, size: int) -> Tree:
        return self.compressor.layout(size)


@dataclass(frozen=True)
class DecayedFeedback(ErrorFeedback):
    """Error feedback whose residual decays, and so acts as momentum.

    It compresses a = v + decay * e, where v is the update and e is what earlier messages dropped.

    Reference: Peng et al. DeMo. 2024. https://arxiv.org/abs/2411.19870

    Attributes:
        compressor: Compressor that is applied to a.
        decay: Factor of the residual e at each message, in [0, 1]; 1 is plain error feedback.
    """

    decay: float

    def __post_init__(self) -> None:
        check_number("the decay of the error", self.decay)
        if not 0 <= self.decay <= 1:
            raise ValueError(
                f"the decay of the error must be in [0, 1], got {self.decay}; 1 means no decay"
            )

    def encode(self, v: Tensor, state: FeedbackState, noise: Tensor) -> tuple[Tree, FeedbackState]:
        return super().encode(v, state._replace(residual=self.decay * state.residual), noise)


def error_feedback(compressor: Compressor) -> Compressor:
    """Wrap a compressor in error feedback, unless it has it already.

    Args:
        compressor: The compressor to wrap.

    >>> from fedlocal.slots.compress import TopK
    >>> error_feedback(TopK(0.1))
    ErrorFeedback(compressor=TopK(ratio=0.1))
    """
    unwrapped = compressor.compressor if isinstance(compressor, PerLayer) else compressor
    return compressor if isinstance(unwrapped, ErrorFeedback) else ErrorFeedback(compressor)


def decayed_feedback(compressor: Compressor, decay: float) -> DecayedFeedback:
    """Wrap a compressor in error feedback with a decay, replacing plain error feedback.

    Args:
        compressor: The compressor to wrap. An outer `ErrorFeedback` is replaced.
        decay: Factor by which the residual is multiplied before each message, in [0, 1].

    >>> from fedlocal.slots.compress import TopK
    >>> decayed_feedback(ErrorFeedback(TopK(0.1)), 0.9)
    DecayedFeedback(compressor=TopK(ratio=0.1), decay=0.9)

    Raises:
        ValueError: The compressor has a decay of its own, or error feedback further inside.
    """
    unwrapped = compressor.compressor if type(compressor) is ErrorFeedback else compressor
    if has_error_feedback(unwrapped):
        raise ValueError(
            f"{compressor} has error feedback of its own, and the method adds one with"
            f" error_decay={decay}; give the compressor alone, and set error_decay"
        )
    return DecayedFeedback(unwrapped, decay)


def has_error_feedback(compressor: Compressor) -> bool:
    """Return whether the compressor contains error feedback.

    Args:
        compressor: The compressor to inspect, including the compressors that it wraps.
    """
    wrapped = getattr(compressor, "compressor", None)
    if isinstance(compressor, ErrorFeedback):
        return True
    return wrapped is not None and has_error_feedback(wrapped)


class ResetState(NamedTuple):
    """The sender's state in `ErrorReset`, which periodically sends the summed compression error.

    Attributes:
        error: Accumulated compression error that has not been sent yet, [P].
        exchanges: Number of messages since the error was last sent, [].
        step: State of the compressor of the updates, C_2.
        reset: State of the compressor of the accumulated error, C_1.
    """

    error: Tensor
    exchanges: Tensor
    step: Tree
    reset: Tree


class ResetMessage(NamedTuple):
    """A message of the `ErrorReset` compressor.

    Attributes:
        step: The compressed model update.
        reset: The accumulated compression error, itself compressed. It is present only in every
            n-th message, where n is `ErrorReset.period`.
    """

    step: Tree
    reset: OptionalField


@dataclass(frozen=True)
class ErrorReset(Compressor):
    """Error reset (CSER): compress each update, and periodically send the accumulated error.

    Attributes:
        step: C_2, the compressor of every update; must not use error feedback.
        reset: C_1, the compressor of the accumulated error; must not use error feedback.
        period: The accumulated error is sent with every `period`-th message.
    """

    step: Compressor
    reset: Compressor
    period: int

    def __post_init__(self) -> None:
        if self.period != int(self.period) or self.period < 1:
            raise ValueError(
                f"reset_period must be a whole number of exchanges >= 1, got {self.period}"
            )
        for compressor in (self.step, self.reset):
            if has_error_feedback(compressor):
                raise ValueError(
                    f"CSER keeps the error itself, got {compressor}; give it the compressor without"
                    " error feedback (uplink.error_feedback=false)"
                )

    @property
    def requires(self) -> frozenset[Guarantee]:
        """`FRESH_PUBLIC_COPY`: a copy kept across rounds would already contain the error."""
        return frozenset({Guarantee.FRESH_PUBLIC_COPY})

    @property
    def lossless(self) -> bool:
        """Whether C_2 is lossless, so that there is no error."""
        return self.step.lossless

    def bind(self, spec: ParamSpec) -> ErrorReset:
        return replace(self, step=self.step.bind(spec), reset=self.reset.bind(spec))

    def init(self, x: Tensor) -> ResetState:
        zero = torch.zeros_like(x)
        return ResetState(zero, x.new_zeros(()), self.step.init(x), self.reset.init(x))

    def noise_size(self, size: int) -> int:
        return self.step.noise_size(size) + self.reset.noise_size(size)

    def encode(self, v: Tensor, state: ResetState, noise: Tensor) -> tuple[ResetMessage, Tree]:
        step_noise, reset_noise = self._split_noise(noise, v.shape[0])
        step, step_state = self.step.encode(v, state.step, step_noise)
        error = state.error + (v - self.step.decode(step, step_noise, v.shape[0]))
        body, reset_state = self.reset.encode(error, state.reset, reset_noise)
        remaining_error = error - self.reset.decode(body, reset_noise, v.shape[0])
        exchanges = state.exchanges + 1
        due = exchanges == self.period
        body = select(due, body, tree_map(torch.zeros_like, body))
        with_reset = (remaining_error, torch.zeros_like(exchanges), step_state, reset_state)
        without_reset = (error, exchanges, step_state, state.reset)
        message = ResetMessage(step, OptionalField(due.long().unsqueeze(0), body))
        return message, ResetState(*select(due, with_reset, without_reset))

    def decode(self, message: ResetMessage, noise: Tensor, size: int) -> Tensor:
        step_noise, reset_noise = self._split_noise(noise, size)
        reset = self.reset.decode(message.reset.body, reset_noise, size)
        flag = message.reset.flag > 0
        return self.step.decode(message.step, step_noise, size) + torch.where(flag, reset, 0.0)

    def layout(self, size: int) -> ResetMessage:
        reset = OptionalField(Field(1, bits=1), self.reset.layout(size))
        return ResetMessage(self.step.layout(size), reset)

    def _split_noise(self, noise: Tensor, size: int) -> tuple[Tensor, ...]:
        """Split the noise between the `step` and `reset` compressors."""
        return torch.split(noise, [self.step.noise_size(size), self.reset.noise_size(size)])


class TriggerState(NamedTuple):
    """The sender's state in `Triggered`, the compressor that skips updates below a threshold.

    Attributes:
        steps: Number t of local steps that the client has taken so far, [].
        lr: Mean learning rate eta_t over the local steps of the latest round, [].
        inner: State of the wrapped compressor, which a skipped update does not advance.
    """

    steps: Tensor
    lr: Tensor
    inner: Tree


@dataclass(frozen=True)
class Triggered(Compressor):
    """Event-triggered communication: send an update only if it is large, and otherwise one bit.

    The update v is compressed and sent if |v|^2 > c_t eta_t^2, where c_t = threshold t^exponent.
    Threshold 0 sends every nonzero update; infinity sends none.

    Use this compressor on the uplink, since only clients take local steps. A skipped update must be
    carried over to a later message: use `ErrorFeedback(Triggered(...))`, or a strategy that sends
    the difference from the receiver's copy of the model.

    Reference: Singh et al. SPARQ-SGD. 2019. https://arxiv.org/abs/1910.14280

    Attributes:
        compressor: C, the compressor of the updates that are sent; must not use error feedback.
        threshold: Factor of c_t. The bound also contains eta_t, the round's mean learning rate.
        exponent: Exponent of t, the client's number of local steps so far, in [0, 1); 0 keeps c_t
            constant.
    """

    compressor: Compressor
    threshold: float
    exponent: float = 0.0
    batched_fields: ClassVar[tuple[str, ...]] = ("threshold", "exponent")

    def __post_init__(self) -> None:
        check_number("threshold", self.threshold, "; 0 always sends", least=0, infinite=True)
        check_number("exponent", self.exponent)
        if not 0 <= self.exponent < 1:
            raise ValueError(
                f"exponent of the threshold must be in [0, 1), got {self.exponent}; 0 is constant"
            )
        if has_error_feedback(self.compressor):
            raise ValueError(
                "error feedback inside a trigger would lose unsent changes, got"
                f" {self.compressor}; use ErrorFeedback(Triggered(...))"
            )

    def bind(self, spec: ParamSpec) -> Triggered:
        return replace(self, compressor=self.compressor.bind(spec))

    def init(self, x: Tensor) -> TriggerState:
        return TriggerState(x.new_zeros(()), x.new_zeros(()), self.compressor.init(x))

    def observe(self, state: TriggerState, steps: Tensor, step_sum: Tensor) -> TriggerState:
        inner = self.compressor.observe(state.inner, steps, step_sum)
        return TriggerState(state.steps + steps, step_sum / steps, inner)

    def noise_size(self, size: int) -> int:
        return self.compressor.noise_size(size)

    def variance(self, size: int) -> float:
        # The variance of sent messages, by which outer compressors scale.
        return self.compressor.variance(size)

    def encode(self, v: Tensor, state: TriggerState, noise: Tensor) -> tuple[OptionalField, Tree]:
        bound = self.threshold * state.steps**self.exponent * state.lr**2
        # inf * 0 is NaN, for which the comparison is false as well.
        sends = v @ v > bound
        body, inner = self.compressor.encode(v, state.inner, noise)
        message = select(sends, body, tree_map(torch.zeros_like, body))
        flag = sends.long().unsqueeze(0)
        return OptionalField(flag, message), state._replace(inner=select(sends, inner, state.inner))

    def decode(self, message: OptionalField, noise: Tensor, size: int) -> Tensor:
        decoded = self.compressor.decode(message.body, noise, size)
        return torch.where(message.flag > 0, decoded, 0.0)

    def layout(self, size: int) -> OptionalField:
        return OptionalField(Field(1, bits=1), self.compressor.layout(size))


def link(
    compressor: Compressor,
    error_feedback: bool | None = None,
    per_layer: bool = False,
    decay: float | None = None,
) -> Compressor:
    """Build an uplink or downlink compressor with optional per-layer use and error feedback.

    The arguments are the settings in `conf/uplink` and `conf/downlink`.

    Strategies that are defined with error feedback add it where `error_feedback` is None. Setting
    `decay` adds error feedback whose residual is multiplied by `decay` before each message.

    Args:
        compressor: The compressor of the messages.
        error_feedback: Whether to add error feedback. None leaves the choice to the strategy.
        per_layer: Whether to compress each layer separately.
        decay: Decay of the error feedback's residual, in [0, 1]; None means no decay.

    Raises:
        ValueError: There is a decay, and error feedback is switched off.
    """
    if per_layer:
        compressor = PerLayer(compressor)
    if decay is not None and error_feedback is False:
        raise ValueError(f"decay={decay} applies only to error feedback; set error_feedback=true")
    if decay is not None:
        return DecayedFeedback(compressor, decay)
    return ErrorFeedback(compressor) if error_feedback else compressor
