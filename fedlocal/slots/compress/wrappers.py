"""Wrappers of compressors: error feedback, per-layer compression, composition, contraction."""

from dataclasses import dataclass, replace
from typing import NamedTuple, Self

import torch
from torch import Tensor

from fedlocal.slots.compress.base import Compressor, Identity
from fedlocal.slots.compress.quantise import QSGD, Natural, ScaledSign, TernGrad
from fedlocal.slots.compress.sparse import Sparse, Sparsifier, TopK, keep_largest_in_order
from fedlocal.slots.guarantees import Guarantee
from fedlocal.utils.checks import check_number
from fedlocal.utils.spelling import accept_field_aliases
from fedlocal.vectors.trees import ParamSpec, Tree


class FeedbackState(NamedTuple):
    """State of `ErrorFeedback`.

    residual: e_i, the unsent change in model units, [P].
    inner: State of the compressor.
    """

    residual: Tensor
    inner: Tree


@dataclass(frozen=True)
class ErrorFeedback(Compressor):
    """Error feedback around a compressor: a = v + e, send C(a), e <- a - C(a).

    An unbiased compressor is scaled by 1 / (1 + omega). Unscaled, the residual may grow without
    bound; scaled, the compressor is contractive with delta = 1 / (1 + omega) (Basu et al. 2019,
    https://arxiv.org/abs/1906.02367, lemma 2's remedy).

    Reference: Karimireddy et al. Error Feedback Fixes SignSGD. 2019.
    https://arxiv.org/abs/1901.09847

    Attributes:
        compressor: C, the compressor whose error is kept in the residual e.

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

    def bind(self, spec: ParamSpec) -> "ErrorFeedback":
        return replace(self, compressor=self.compressor.bind(spec))

    def init(self, x: Tensor) -> FeedbackState:
        return FeedbackState(torch.zeros_like(x), self.compressor.init(x))

    def observe(self, state: FeedbackState, steps: Tensor, step_sum: Tensor) -> FeedbackState:
        return state._replace(inner=self.compressor.observe(state.inner, steps, step_sum))

    def noise_size(self, size: int) -> int:
        return self.compressor.noise_size(size)

    def encode(self, v: Tensor, state: FeedbackState, noise: Tensor) -> tuple[Tree, FeedbackState]:
        owed = v + state.residual
        message, inner = self.compressor.encode(owed, state.inner, noise)
        sent = self.decode(message, noise, v.shape[0])
        return message, FeedbackState(owed - sent, inner)

    def decode(self, message: Tree, noise: Tensor, size: int) -> Tensor:
        return _decode_scaled(self.compressor, message, noise, size)

    def layout(self, size: int) -> Tree:
        return self.compressor.layout(size)


@dataclass(frozen=True)
class DecayedFeedback(ErrorFeedback):
    """Error feedback with a decaying residual, a = v + decay e, which then acts as momentum.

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


@dataclass(frozen=True)
class PerLayer(Compressor):
    """A compressor applied to every parameter tensor separately, with its own scale or top-k.

    Attributes:
        compressor: Compressor that is applied to each tensor.
        sizes: Number of scalars of each tensor; set by `bind`.
    """

    compressor: Compressor
    sizes: tuple[int, ...] = ()

    @property
    def requires(self) -> frozenset[Guarantee]:
        """The requirements of the inner compressor."""
        return self.compressor.requires

    @property
    def lossless(self) -> bool:
        """Whether the inner compressor is lossless."""
        return self.compressor.lossless

    def bind(self, spec: ParamSpec) -> "PerLayer":
        bound = replace(self, compressor=self.compressor.bind(spec), sizes=spec.sizes)
        # Raises here if the compressor cannot take a single layer.
        bound.layout(spec.size)
        return bound

    def init(self, x: Tensor) -> tuple[Tree, ...]:
        # Before `bind` there are no layers, as in `layout`.
        return tuple(map(self.compressor.init, self._split(x))) if self.sizes else ()

    def observe(self, state: Tree, steps: Tensor, step_sum: Tensor) -> tuple[Tree, ...]:
        return tuple(self.compressor.observe(each, steps, step_sum) for each in state)

    def noise_size(self, size: int) -> int:
        return sum(self.compressor.noise_size(n) for n in self.sizes)

    def variance(self, size: int) -> float:
        return max(self.compressor.variance(n) for n in self.sizes)

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[Tree, Tree]:
        parts = zip(self._split(v), state, self._split_noise(noise), strict=True)
        pairs = [self.compressor.encode(part, s, n) for part, s, n in parts]
        return tuple(message for message, _ in pairs), tuple(s for _, s in pairs)

    def decode(self, message: Tree, noise: Tensor, size: int) -> Tensor:
        parts = zip(message, self._split_noise(noise), self.sizes, strict=True)
        return torch.cat([self.compressor.decode(m, n, length) for m, n, length in parts])

    def layout(self, size: int) -> Tree:
        return tuple(self.compressor.layout(n) for n in self.sizes)

    def _split(self, v: Tensor) -> tuple[Tensor, ...]:
        return torch.split(v, list(self.sizes))

    def _split_noise(self, noise: Tensor) -> tuple[Tensor, ...]:
        return torch.split(noise, [self.compressor.noise_size(n) for n in self.sizes])


class SparseCodes(NamedTuple):
    """Message of `QuantisedTopK`.

    codes: The quantizer's message for the kept values.
    indices: Positions of the kept values, int64 [k].
    """

    codes: Tree
    indices: Tensor


@accept_field_aliases
@dataclass(frozen=True)
class QuantisedTopK(Compressor):
    """Top-k sparsification, then quantization of the kept values: QTop_k of Qsparse-local-SGD.

    With an unbiased quantizer the values are scaled by 1 / (1 + omega_k), which makes the result
    contractive with delta = k / (P (1 + omega_k)).

    Reference: Basu et al. Qsparse-local-SGD. 2019. https://arxiv.org/abs/1906.02367

    Attributes:
        sparsifier: Top-k compressor that selects the coordinates.
        quantiser: Compressor of the k kept values.
    """

    sparsifier: TopK
    quantiser: Compressor

    @property
    def lossless(self) -> bool:
        """Whether both parts are lossless."""
        return self.sparsifier.lossless and self.quantiser.lossless

    def noise_size(self, size: int) -> int:
        return self.quantiser.noise_size(self.sparsifier.kept(size))

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[SparseCodes, Tree]:
        if type(self.sparsifier) is TopK and self.noise_size(len(v)):
            # The order of the kept values decides which noise each of them gets.
            sparse = keep_largest_in_order(v, self.sparsifier.kept(len(v)))
        else:
            sparse, _ = self.sparsifier.encode(v, (), noise)
        codes, _ = self.quantiser.encode(sparse.values, (), noise)
        return SparseCodes(codes, sparse.indices), state

    def decode(self, message: SparseCodes, noise: Tensor, size: int) -> Tensor:
        k = self.sparsifier.kept(size)
        values = self.quantiser.decode(message.codes, noise, k) / (1 + self.quantiser.variance(k))
        return self.sparsifier.decode(Sparse(values, message.indices), noise, size)

    def layout(self, size: int) -> SparseCodes:
        sparse = self.sparsifier.layout(size)
        codes = self.quantiser.layout(self.sparsifier.kept(size))
        return SparseCodes(codes, sparse.indices)


def error_feedback(compressor: Compressor) -> Compressor:
    """Wrap a compressor in error feedback, unless it has it already.

    Args:
        compressor: The compressor to wrap.

    >>> error_feedback(TopK(0.1))
    ErrorFeedback(compressor=TopK(ratio=0.1))
    """
    inside = compressor.compressor if isinstance(compressor, PerLayer) else compressor
    return compressor if isinstance(inside, ErrorFeedback) else ErrorFeedback(compressor)


def decayed_feedback(compressor: Compressor, decay: float) -> DecayedFeedback:
    """Wrap a compressor in error feedback with a decay, replacing plain error feedback.

    Args:
        compressor: The compressor to wrap. An outer `ErrorFeedback` is replaced.
        decay: Factor by which the residual is multiplied before each message, in [0, 1].

    >>> decayed_feedback(ErrorFeedback(TopK(0.1)), 0.9)
    DecayedFeedback(compressor=TopK(ratio=0.1), decay=0.9)

    Raises:
        ValueError: The compressor has a decay of its own, or error feedback further inside.
    """
    inside = compressor.compressor if type(compressor) is ErrorFeedback else compressor
    if has_error_feedback(inside):
        raise ValueError(
            f"{compressor} has error feedback of its own, and the method adds one with"
            f" error_decay={decay}; give the compressor alone, and set error_decay"
        )
    return DecayedFeedback(inside, decay)


def link(
    compressor: Compressor,
    error_feedback: bool | None = None,
    per_layer: bool = False,
    decay: float | None = None,
) -> Compressor:
    """Return the compressor of a link as `conf/uplink` and `conf/downlink` describe it.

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


@dataclass(frozen=True)
class CompressorWrapper(Compressor):
    """A wrapper that delegates its message, state and noise to another compressor."""

    compressor: Compressor

    def bind(self, spec: ParamSpec) -> Self:
        return replace(self, compressor=self.compressor.bind(spec))

    def init(self, x: Tensor) -> Tree:
        return self.compressor.init(x)

    def observe(self, state: Tree, steps: Tensor, step_sum: Tensor) -> Tree:
        return self.compressor.observe(state, steps, step_sum)

    def noise_size(self, size: int) -> int:
        return self.compressor.noise_size(size)

    def layout(self, size: int) -> Tree:
        return self.compressor.layout(size)


@dataclass(frozen=True)
class Contractive(CompressorWrapper):
    """Scale a compressor by 1 / (1 + omega); this changes only unbiased compressors.

    With omega >= 1 an unscaled compressor may make v - C(v) larger than v, as random-k does, which
    sends P / k times a coordinate. Repeatedly sent differences then diverge.

    Attributes:
        compressor: Compressor to scale; omega is its relative variance.
    """

    @property
    def lossless(self) -> bool:
        """Whether the inner compressor is lossless."""
        return self.compressor.lossless

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[Tree, Tree]:
        return self.compressor.encode(v, state, noise)

    def decode(self, message: Tree, noise: Tensor, size: int) -> Tensor:
        return _decode_scaled(self.compressor, message, noise, size)


def _decode_scaled(compressor: Compressor, message: Tree, noise: Tensor, size: int) -> Tensor:
    """Return the decoded vector times 1 / (1 + omega), without a copy if that changes nothing."""
    scale = 1 / (1 + compressor.variance(size))
    decoded = compressor.decode(message, noise, size)
    is_unchanged = isinstance(scale, float) and scale == 1 and decoded.is_floating_point()
    return decoded if is_unchanged else scale * decoded


def contraction(compressor: Compressor, size: int) -> float:
    """Return delta with E|v - C(v)|^2 <= (1 - delta) |v|^2 for all v [size], C `Contractive`.

    Args:
        compressor: The compressor whose error is bounded.
        size: Length of the vectors that are compressed.

    >>> from fedlocal.slots.compress import TopK
    >>> contraction(TopK(0.25), 8)
    0.25

    Raises:
        ValueError: No delta is known for this compressor.
    """
    match compressor:
        case Identity():
            return 1.0
        case Contractive(inside):
            return contraction(inside, size)
        case PerLayer(inside, sizes):
            # Before `bind` the layers are unknown, and the vector counts as one layer.
            return min(contraction(inside, n) for n in sizes or (size,))
        case Sparsifier():
            return compressor.kept(size) / size
        case ScaledSign():
            return 1 / size
        case QuantisedTopK(sparsifier, quantiser):
            return contraction(sparsifier, size) * contraction(quantiser, sparsifier.kept(size))
        case QSGD() | Natural() | TernGrad(clip=None):
            return 1 / (1 + compressor.variance(size))
    raise ValueError(
        f"no bound on the compression error of {compressor} is known; give gossip_step a number"
    )


def has_error_feedback(compressor: Compressor) -> bool:
    """Return whether the compressor contains error feedback.

    Args:
        compressor: The compressor to inspect, including the compressors that it wraps.
    """
    inside = getattr(compressor, "compressor", None)
    return isinstance(compressor, ErrorFeedback) or (
        inside is not None and has_error_feedback(inside)
    )
