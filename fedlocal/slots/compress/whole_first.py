"""Shifted links whose first message is not compressed, so that the shift starts at the gradient."""

from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor

from fedlocal.slots.compress.base import Field, OptionalField
from fedlocal.slots.compress.shifted import Shifted, ShiftedBroadcast, ShiftedMessage, ShiftState
from fedlocal.vectors.trees import Tree, select, tree_map

FirstMessage = Literal["compressed", "whole"]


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
    """Return whether a strategy's option asks to send the first model update uncompressed.

    Raises:
        ValueError: The option is neither "whole" (uncompressed) nor "compressed".
    """
    if first_message_mode not in ("compressed", "whole"):
        raise ValueError(f"first_message must be compressed or whole, got {first_message_mode!r}")
    return first_message_mode == "whole"
