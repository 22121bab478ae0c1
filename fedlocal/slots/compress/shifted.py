"""Shifted compression: send C(v - h), and let both ends move h towards v.

As v converges, the difference and the compression error vanish. v is the change divided by the
summed learning rates (for one SGD step, the negative gradient), so h stays valid under a
learning-rate schedule.
"""

from dataclasses import dataclass, field, replace
from typing import ClassVar, Literal, NamedTuple

import torch
from torch import Tensor

from fedlocal.slots.capabilities import TracksDirection
from fedlocal.slots.component import Guarantee
from fedlocal.slots.compress.base import Compressor, Field, OptionalField
from fedlocal.slots.compress.feedback import ErrorFeedback, Triggered, has_error_feedback
from fedlocal.slots.compress.quantise import TernGrad
from fedlocal.slots.compress.wrappers import CompressorWrapper, PerLayer
from fedlocal.utils.checks import check_number
from fedlocal.vectors.trees import Tree, is_absent, select, tree_map

FirstMessage = Literal["compressed", "whole"]


class ShiftState(NamedTuple):
    """The state of a sender that compresses the difference from a running estimate (the shift).

    Attributes:
        shift: Running estimate h of the update per unit of learning rate, [P]; () if the compressor
            keeps none.
        step_sum: Sum of the learning rates of the round's local steps, [].
        inner: State of the compressor.
    """

    shift: Tree
    step_sum: Tensor
    inner: Tree

    def per_step(self, change: Tensor) -> Tensor:
        """Return a change [P] divided by the summed learning rates, or h if that sum is 0."""
        fallback = 0.0 if is_absent(self.shift) else self.shift
        return torch.where(self.step_sum > 0, change / self.step_sum, fallback)


@dataclass(frozen=True)
class Shifted(CompressorWrapper):
    """Shifted compression: send the compressed difference from a running estimate, the shift h.

    Let v be the model update divided by the sum of the round's learning rates, and C the wrapped
    compressor. The message is m = C(v - h), and then h <- h + rate m. On the server, `ShiftedMean`
    adds the mean of the clients' shifts to the messages.

    Attributes:
        rate: Learning rate of the shift h, in (0, 1]. None uses 1 / (1 + omega) for an unbiased
            compressor with relative variance omega, and 1 for a biased compressor.
    """

    rate: float | None = None

    def __post_init__(self) -> None:
        check_optional_fraction("alpha", self.rate)
        if has_error_feedback(self.compressor):
            raise ValueError(
                f"{self.compressor} has error feedback, and a shifted link already compensates for"
                " the error; give the compressor alone, without error feedback"
            )

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Full participation and equal steps: both ends need every message and learning rate."""
        return frozenset({Guarantee.FULL_PARTICIPATION, Guarantee.EQUAL_STEPS})

    def rate_of(self, size: int) -> float:
        """Return the fraction of a decoded message [size] that is added to the shift."""
        return self.rate or 1 / (1 + self.compressor.variance(size))

    def init(self, x: Tensor) -> ShiftState:
        return ShiftState(torch.zeros_like(x), x.new_zeros(()), self.compressor.init(x))

    def observe(self, state: ShiftState, steps: Tensor, step_sum: Tensor) -> ShiftState:
        inner = self.compressor.observe(state.inner, steps, step_sum)
        return ShiftState(state.shift, step_sum, inner)

    def encode(self, v: Tensor, state: ShiftState, noise: Tensor) -> tuple[Tree, ShiftState]:
        message, inner = self.compressor.encode(state.per_step(v) - state.shift, state.inner, noise)
        shift_change = self.rate_of(len(v)) * self.compressor.decode(message, noise, len(v))
        return message, ShiftState(state.shift + shift_change, state.step_sum, inner)

    def decode(self, message: Tree, noise: Tensor, size: int) -> Tensor:
        return self.compressor.decode(message, noise, size)


class ShiftedMessage(NamedTuple):
    """A broadcast that corrects the clients' running estimate of the global update direction.

    Attributes:
        step_sum: Sum of the learning rates of the round's local steps, [1]. The model moves by this
            factor times the corrected estimate.
        body: The compressed difference between the round's direction and the previous estimate.
    """

    step_sum: Tree
    body: Tree


class ReceiverState(NamedTuple):
    """What a client must hold to apply the compressed messages of a `ShiftedBroadcast` downlink.

    The server sends it uncompressed to a client that lacks it.

    Attributes:
        model: The client's copy of the global model, [P].
        shift: Running estimate of the global update direction, [P]; not sent if it is all zeros.
    """

    model: Tree
    shift: OptionalField


@dataclass(frozen=True)
class ShiftedBroadcast(Shifted, TracksDirection):
    """A downlink compressor that sends corrections to a running estimate of the update direction.

    The server and the clients all keep this estimate, the shift h. After each message, the global
    model moves by the corrected h times the sum of the round's learning rates.
    """

    def encode(
        self, v: Tensor, state: ShiftState, noise: Tensor
    ) -> tuple[ShiftedMessage, ShiftState]:
        body, next_state = super().encode(v, state, noise)
        return ShiftedMessage(state.step_sum.unsqueeze(0), body), next_state

    def decode(self, message: ShiftedMessage, noise: Tensor, size: int) -> Tensor:
        return super().decode(message.body, noise, size)

    def layout(self, size: int) -> ShiftedMessage:
        return ShiftedMessage(Field(1), self.compressor.layout(size))

    def with_step_sum(self, state: ShiftState, step_sum: Tensor) -> ShiftState:
        return state._replace(step_sum=step_sum)

    def compute_model_change(self, state: ShiftState) -> Tensor:
        return state.step_sum.unsqueeze(1) * state.shift


def build_client_downlink_state(
    downlink: Compressor, global_model: Tensor, sender_state: Tree
) -> Tree:
    """Return the state that a client needs before it can apply compressed broadcasts.

    This is usually just `global_model` [..., P]. For a `ShiftedBroadcast` downlink, it also has the
    running estimate of the update direction from `sender_state`, the server's compressor state.
    """
    if isinstance(downlink, ShiftedBroadcast):
        return _pack_model_and_shift(global_model, sender_state.shift)
    return global_model


def build_full_model_wire_format(downlink: Compressor, size: int) -> Tree:
    """Return the wire format in which a global model of `size` scalars is sent uncompressed.

    For a `ShiftedBroadcast` downlink, the format also has an optional vector for the running
    estimate of the update direction.
    """
    if not isinstance(downlink, ShiftedBroadcast):
        return Field(size)
    return ReceiverState(Field(size), OptionalField(Field(1, bits=1), Field(size)))


def apply_compressed_broadcast(
    downlink: Compressor, downlink_state: Tree, message: Tree, noise: Tensor
) -> Tree:
    """Apply a compressed broadcast to a client's copy of the global model; return the new copy.

    `downlink_state` is the model [P], or a `ReceiverState` if `downlink` is a `ShiftedBroadcast`.
    `noise` holds the uniform random numbers with which the message was encoded.
    """
    size = len(get_model_from_downlink_state(downlink_state))
    decoded = downlink.decode(message, noise, size)
    if not isinstance(downlink, ShiftedBroadcast):
        return downlink_state + decoded
    shift = downlink_state.shift.body + downlink.rate_of(size) * decoded
    return _pack_model_and_shift(downlink_state.model + message.step_sum * shift, shift)


def get_model_from_downlink_state(downlink_state: Tree) -> Tensor:
    """Return the global model that a client holds, either as a tensor or in a `ReceiverState`."""
    return downlink_state.model if isinstance(downlink_state, ReceiverState) else downlink_state


def _pack_model_and_shift(model: Tensor, shift: Tensor) -> ReceiverState:
    """Bundle a global model and the estimate of its update direction (`shift`) for a client.

    An all-zero shift is flagged as absent, so that its values are not transmitted.
    """
    is_sent = (shift != 0).any(-1, keepdim=True).to(torch.uint8)
    return ReceiverState(model, OptionalField(is_sent, shift))


def strip_error_feedback(compressor: Compressor) -> Compressor:
    """Return the compressor inside an `ErrorFeedback` wrapper, or any other compressor unchanged.

    Subclasses such as `DecayedFeedback` are not unwrapped. Strategies that compress the difference
    from a running estimate use this, because that difference already contains the error.
    """
    return compressor.compressor if type(compressor) is ErrorFeedback else compressor


def unwrap_and_require_unbiased(strategy_name: str, compressor: Compressor) -> Compressor:
    """Return a compressor without an outer `ErrorFeedback`; raise ValueError if it is biased."""
    stripped = strip_error_feedback(compressor)
    if not _is_unbiased(stripped):
        raise ValueError(
            f"{strategy_name} needs an unbiased compressor, which states its variance, got"
            f" {stripped}; take uplink=qsgd, randomk, natural or terngrad, or strategy=ef21"
        )
    return stripped


def _is_unbiased(compressor: Compressor) -> bool:
    """Return whether the compressor's decoded message is known to equal its input on average."""
    match compressor:
        case PerLayer(wrapped):
            return _is_unbiased(wrapped)
        case Triggered():
            return False
        case TernGrad(clip):
            return clip is None
    # Probe with a large size: a short vector may be sent in full, with variance 0.
    return compressor.lossless or compressor.variance(1 << 30) > 0


def check_optional_fraction(name: str, value: float | None) -> None:
    """Raise ValueError unless the setting called `name` is None (automatic) or in (0, 1]."""
    if value is None:
        return
    check_number(name, value)
    if not 0 < value <= 1:
        raise ValueError(f"{name} must be in (0, 1], got {value}; null (None) is 1 / (1 + omega)")


class UplinkControl(NamedTuple):
    """A tensor that the server broadcasts to steer how clients encode their uploads.

    A gradient correction wraps its broadcast in this class to pass it to a `Steered` compressor.

    Attributes:
        value: A tensor of any shape, such as MARINA's flag that requests uncompressed gradients.
    """

    value: Tensor


@dataclass(frozen=True)
class Steered(Shifted):
    """Base class of uplink compressors whose encoding depends on a value from the server.

    In MARINA, for example, the value tells clients whether to compress in this round. The
    strategy's gradient correction broadcasts it as an `UplinkControl`.

    Attributes:
        chains: Whether that correction may be combined with others in a `Chain`.
        order: The value broadcast for the current round; set by `bind_uplink_control`.
    """

    chains: ClassVar[bool] = True
    order: Tree = field(default=0.0, repr=False, compare=False, kw_only=True)


def bind_uplink_control(uplink: Compressor, control: Tree) -> Compressor:
    """Return a copy of a `Steered` compressor that holds the value the server broadcast for it.

    The value is that of the `UplinkControl` in `control`, the round's broadcast for the gradient
    correction. Any other compressor is returned unchanged.

    Raises:
        ValueError: The compressor needs an `UplinkControl`, and `control` contains none.
    """
    if not isinstance(uplink, Steered):
        return uplink
    # A chain has the controls of its parts in a tuple.
    parts = control if isinstance(control, tuple) and uplink.chains else ()
    for part in (control, *parts):
        if isinstance(part, UplinkControl):
            return replace(uplink, order=part.value)
    raise ValueError(
        f"uplink={uplink} works only with the correction of its own method; leave correction= out"
    )


@dataclass(frozen=True)
class WholeFirstUplink(Shifted):
    """An uplink compressor that sends the first update in full, and then compressed differences.

    The differences are taken from a running estimate of the update direction, the shift. A message
    counts as the first whenever this estimate is all zeros.
    """

    def encode(self, v: Tensor, state: ShiftState, noise: Tensor) -> tuple[Tree, ShiftState]:
        is_first = (state.shift == 0).all()
        difference = state.per_step(v) - state.shift
        body, inner = self.compressor.encode(difference, state.inner, noise)
        body = select(is_first, tree_map(torch.zeros_like, body), body)
        flag = is_first.long()[None]
        whole = OptionalField(flag, torch.where(is_first, difference, 0.0))
        message = whole, OptionalField(1 - flag, body)
        shift = state.shift + self.decode(message, noise, len(v))
        return message, ShiftState(shift, state.step_sum, inner)

    def decode(self, message: Tree, noise: Tensor, size: int) -> Tensor:
        whole, compressed = message
        return torch.where(whole.flag > 0, whole.body, super().decode(compressed.body, noise, size))

    def layout(self, size: int) -> Tree:
        flag = Field(1, bits=1)
        return OptionalField(flag, Field(size)), OptionalField(flag, super().layout(size))


@dataclass(frozen=True)
class WholeFirstBroadcast(ShiftedBroadcast):
    """A downlink compressor that sends the first update in full, and then compressed differences.

    The differences are taken from a running estimate of the update direction, the shift. While this
    estimate is all zeros, it is set to the exact direction, and clients receive the full model.
    """

    def encode(
        self, v: Tensor, state: ShiftState, noise: Tensor
    ) -> tuple[ShiftedMessage, ShiftState]:
        message, next_state = super().encode(v, state, noise)
        shift = torch.where((state.shift == 0).all(), state.per_step(v), next_state.shift)
        return message, next_state._replace(shift=shift)

    def needs_full_model(self, state: ShiftState) -> bool:
        return not bool(state.shift.any())


def is_first_uncompressed(first_message_mode: str) -> bool:
    """Return whether a strategy's option asks to send the first model update uncompressed."""
    if first_message_mode not in ("compressed", "whole"):
        raise ValueError(f"first_message must be compressed or whole, got {first_message_mode!r}")
    return first_message_mode == "whole"
