"""Error reset: a periodic second message with the accumulated compression error."""

from dataclasses import dataclass, replace
from typing import NamedTuple

import torch
from torch import Tensor

from fedlocal.slots.compress.base import Compressor, Field, OptionalField
from fedlocal.slots.compress.feedback import has_error_feedback
from fedlocal.slots.guarantees import Guarantee
from fedlocal.vectors.trees import ParamSpec, Tree, select, tree_map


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
        """Raise ValueError for a period below 1, or a compressor with error feedback."""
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
