"""Error feedback: what a compressor drops is added to the next message."""

from dataclasses import dataclass, replace
from typing import NamedTuple

import torch
from torch import Tensor

from fedlocal.slots.compress.base import Compressor
from fedlocal.slots.compress.per_layer import PerLayer
from fedlocal.slots.compress.wrappers import decode_with_contractive_scaling
from fedlocal.slots.guarantees import Guarantee
from fedlocal.utils.checks import check_number
from fedlocal.vectors.trees import ParamSpec, Tree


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
        """Raise ValueError unless 0 <= decay <= 1."""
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
