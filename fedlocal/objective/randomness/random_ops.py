"""Keyed streams of random numbers, and torch's common random functions on top of them.

Any other random function uses torch's own generators (`seeding.py`).
"""

import math
from collections.abc import Callable
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

# The increment of splitmix64, 2^64 divided by the golden ratio, as a signed int64.
GOLDEN = 0x9E3779B97F4A7C15 - (1 << 64)
Shape = tuple[int, ...]


class KeyedStream:
    """Counter-based random generator: numbers depend only on a seed, the call and the element.

    The key is used only in integer tensor operations, because `torch.vmap` batches it over clients.

    Args:
        key: The seed, a scalar int64 tensor.
        second_key: 64 further bits of a seed that must not be guessed; 0 is the same as None.
    """

    def __init__(self, key: Tensor, second_key: Tensor | None = None) -> None:
        self._key = key
        self._second_key = second_key
        self._calls = 0

    def draw_bits(self, shape: Shape) -> Tensor:
        """Draw pseudo-random integers in [0, 2^53), int64 [*shape].

        Reference: Steele, Lea, Flood. Fast splittable pseudorandom number generators. 2014.
        https://doi.org/10.1145/2660193.2660195
        """
        self._calls += 1
        index = self._index_elements(shape)
        # Wrap into the signed 64-bit range, as an overflow would.
        offset = (self._calls * GOLDEN + 2**63) % 2**64 - 2**63
        stream = _mix_bits(self._key + offset)
        # ~index is -(index + 1). Without a bitwise operation, torch's compiler multiplies the sizes
        # with GOLDEN as unbounded integers, and then fails to convert them to int64.
        bits = _mix_bits(stream - ~index * GOLDEN)
        if self._second_key is not None:
            bits = torch.where(self._second_key == 0, bits, _mix_bits(bits ^ self._second_key))
        return _shift_right_unsigned(bits, 11)

    def uniform(self, shape: Shape, dtype: torch.dtype) -> Tensor:
        """Draw uniforms in [0, 1), [*shape], of 53 random bits in float64, 24 in other dtypes."""
        bits = self.draw_bits(shape)
        if dtype == torch.float64:
            return bits.to(dtype) * 2.0**-53
        drawn = (bits >> 29).to(torch.float32) * 2.0**-24
        if dtype == torch.float32:
            return drawn
        # Half precision would round the values just below 1 up to 1.
        return drawn.to(dtype).clamp(max=1 - torch.finfo(dtype).eps / 2)

    def normal(self, shape: Shape, dtype: torch.dtype) -> Tensor:
        """Draw standard normals, [*shape], by the transform of Box and Muller."""
        sampling_dtype = _choose_sampling_dtype(dtype)
        radius = torch.sqrt(-2 * torch.log1p(-self.uniform(shape, sampling_dtype)))
        return (radius * torch.cos(2 * math.pi * self.uniform(shape, sampling_dtype))).to(dtype)

    def draw_keep_mask(self, like: Tensor, p: float, shape: Shape) -> Tensor:
        """Draw a mask that is 0 with probability p and else 1, [*shape], in the dtype of `like`."""
        return (self.uniform(shape, torch.float32) >= p).to(like.dtype)

    def make_per_client_zeros(self, t: Tensor) -> Tensor:
        """Return zeros like `t`, to be filled in place, that vmap treats as one per client."""
        if t.requires_grad and not t.numel():
            # The placeholder of checkpointing in torch 2.11, which must keep `requires_grad`.
            return t
        return torch.zeros_like(t) + (self._key & 0).to(t.dtype).to(t.device)

    def _index_elements(self, shape: Shape) -> Tensor:
        """Return the flat index of each element of a draw, int64 [*shape]."""
        return torch.arange(math.prod(shape), device=self._key.device).reshape(shape)


class TrimmedStream(KeyedStream):
    """Random generator whose numbers do not change when padding is trimmed from sequences.

    Each remaining position gets the number that it would get at full length, so trimming does not
    change dropout masks.

    Any axis whose size is a multiple of `length` is taken for a sequence axis, possibly merged with
    the batch axis. Callers ensure that `length` divides neither the batch size nor a size of the
    model. Being prime, it then divides no product of them either.

    Args:
        key: The seed, a scalar int64 tensor.
        length: Length of the trimmed sequences, a prime.
        context: Length of the untrimmed sequences.

    >>> key = torch.tensor(1)
    >>> trimmed = TrimmedStream(key, 3, 8).draw_bits((2, 3, 4))
    >>> torch.equal(trimmed, KeyedStream(key).draw_bits((2, 8, 4))[:, :3])
    True
    """

    def __init__(self, key: Tensor, length: int, context: int) -> None:
        super().__init__(key)
        self._length = length
        self._context = context

    def _index_elements(self, shape: Shape) -> Tensor:
        elements = torch.zeros((), dtype=torch.int64, device=self._key.device)
        for size in shape:
            places = torch.arange(size, device=self._key.device)
            if size % self._length == 0:
                places = places // self._length * self._context + places % self._length
                size = size // self._length * self._context
            elements = elements[..., None] * size + places
        return elements


def _choose_sampling_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype in which to sample values of `dtype`: float64 for float64, else float32.

    Sampling in half precision would cut off the tails of a distribution.
    """
    return dtype if dtype == torch.float64 else torch.float32


def _mix_bits(z: Tensor) -> Tensor:
    """Hash each int64 element with the bit-mixing function of the SplitMix64 generator."""
    z = (z ^ _shift_right_unsigned(z, 30)) * -4658895280553007687
    z = (z ^ _shift_right_unsigned(z, 27)) * -7723592293110705685
    return z ^ _shift_right_unsigned(z, 31)


def _shift_right_unsigned(z: Tensor, by: int) -> Tensor:
    """Shift int64 elements right by `by` bits, filling in zeros (a logical shift)."""
    # Right shifts of int64 repeat the sign bit, which the mask clears.
    return (z >> by) & ((1 << (64 - by)) - 1)


def _dropout(
    stream: KeyedStream, input: Tensor, p: float = 0.5, training: bool = True, inplace=False
):
    """Implement `F.dropout` with reproducible random numbers from `stream`."""
    return _apply_dropout(stream, input, p, training, inplace, tuple(input.shape))


def _make_feature_dropout(batched_dims: int) -> Callable[..., Tensor]:
    """Build a replacement for `F.dropout1d`, `2d` or `3d` that draws from a `KeyedStream`.

    It drops whole channels. An input with at least `batched_dims` dimensions is read as [N, C,
    ...], and one with fewer as [C, ...].
    """

    def draw(
        stream: KeyedStream, input: Tensor, p: float = 0.5, training: bool = True, inplace=False
    ):
        shape = _get_channel_mask_shape(input, batched_dims)
        return _apply_dropout(stream, input, p, training, inplace, shape)

    return draw


def _get_channel_mask_shape(input: Tensor, batched_dims: int) -> Shape:
    """Return the shape of a dropout mask that drops whole channels of `input`.

    It is [N, C, 1, ...] if the input has at least `batched_dims` dimensions, and otherwise [C, 1,
    ...], for an input without a batch axis.
    """
    lead = 1 if input.dim() < batched_dims else 2
    return tuple(input.shape[:lead]) + (1,) * (input.dim() - lead)


def _apply_dropout(
    stream: KeyedStream, x: Tensor, p: float, training: bool, inplace: bool, mask_shape: Shape
) -> Tensor:
    """Apply dropout with a mask of this `mask_shape`, which is broadcast over `x`."""
    _check_probability(p)
    if not training or p == 0:
        return x
    scaled = stream.draw_keep_mask(x, p, mask_shape) * (0.0 if p == 1 else 1 / (1 - p))
    return x.mul_(scaled) if inplace else x * scaled


# SELU saturates at this value: -scale * alpha.
_SELU_SATURATION = -1.7580993408473766


def _alpha_dropout(
    stream: KeyedStream, input: Tensor, p: float = 0.5, training=False, inplace=False
):
    """Implement `F.alpha_dropout` with reproducible random numbers from `stream`."""
    return _apply_alpha_dropout(stream, input, p, training, inplace, tuple(input.shape))


def _feature_alpha_dropout(
    stream: KeyedStream, input: Tensor, p: float = 0.5, training=False, inplace=False
):
    """Implement `F.feature_alpha_dropout` with reproducible random numbers from `stream`."""
    shape = _get_channel_mask_shape(input, input.dim())
    return _apply_alpha_dropout(stream, input, p, training, inplace, shape)


def _apply_alpha_dropout(
    stream: KeyedStream, x: Tensor, p: float, training: bool, inplace: bool, mask_shape: Shape
):
    """Apply alpha dropout, which keeps the mean and variance of SELU activations.

    The mask is drawn from `stream` with the given `mask_shape`, and is broadcast over `x`.

    Reference: Klambauer et al. Self-Normalizing Neural Networks. 2017.
    https://arxiv.org/abs/1706.02515
    """
    _check_probability(p)
    if not training or p == 0:
        return x
    kept = stream.draw_keep_mask(x, p, mask_shape)
    a = 0.0 if p == 1 else ((1 - p) * (1 + p * _SELU_SATURATION**2)) ** -0.5
    result = a * (x * kept + _SELU_SATURATION * (1 - kept)) - a * _SELU_SATURATION * p
    return x.copy_(result) if inplace else result


def _check_probability(p: float) -> None:
    """Raise ValueError unless a dropout probability is in [0, 1]."""
    if not 0 <= p <= 1:
        raise ValueError(f"a dropout probability must be in [0, 1], got {p}")


def _scaled_dot_product_attention(
    stream: KeyedStream,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_mask: Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    scale: float | None = None,
    enable_gqa: bool = False,
) -> Tensor:
    """Implement `F.scaled_dot_product_attention` with a dropout mask drawn from `stream`.

    Without dropout, torch's own function is called. As in torch, a query for which all keys are
    masked gives zeros.

    Reference: Vaswani et al. Attention Is All You Need. 2017. https://arxiv.org/abs/1706.03762
    """
    # Leave it to torch to reject is_causal together with attn_mask.
    if dropout_p == 0 or (is_causal and attn_mask is not None):
        return F.scaled_dot_product_attention(
            query, key, value, attn_mask, 0.0, is_causal, scale=scale, enable_gqa=enable_gqa
        )
    if enable_gqa:
        groups = query.shape[-3] // key.shape[-3]
        key, value = (t.repeat_interleave(groups, -3) for t in (key, value))
    scores = query @ key.transpose(-2, -1) * (query.shape[-1] ** -0.5 if scale is None else scale)
    if is_causal:
        scores = scores.masked_fill(torch.ones_like(scores, dtype=torch.bool).triu(1), -math.inf)
    if attn_mask is None:
        return _dropout(stream, scores.softmax(-1), dropout_p) @ value
    is_bool = attn_mask.dtype == torch.bool
    scores = scores.masked_fill(~attn_mask, -math.inf) if is_bool else scores + attn_mask
    all_masked = (scores == -math.inf).all(-1, keepdim=True)
    # The gradient of a softmax without any finite score is NaN, whatever it is multiplied with.
    weights = scores.masked_fill(all_masked, 0.0).softmax(-1).masked_fill(all_masked, 0.0)
    return _dropout(stream, weights, dropout_p) @ value


def _rand(stream: KeyedStream, *size: Any, **options: Any) -> Tensor:
    """Implement `torch.rand` with reproducible random numbers from `stream`."""
    return stream.uniform(*_parse_shape_and_dtype(size, options))


def _randn(stream: KeyedStream, *size: Any, **options: Any) -> Tensor:
    """Implement `torch.randn` with reproducible random numbers from `stream`."""
    return stream.normal(*_parse_shape_and_dtype(size, options))


def _rand_like(
    stream: KeyedStream, input: Tensor, *, dtype: torch.dtype | None = None, **_: Any
) -> Tensor:
    """Implement `torch.rand_like` with reproducible random numbers from `stream`."""
    return stream.uniform(tuple(input.shape), dtype or input.dtype)


def _randn_like(
    stream: KeyedStream, input: Tensor, *, dtype: torch.dtype | None = None, **_: Any
) -> Tensor:
    """Implement `torch.randn_like` with reproducible random numbers from `stream`."""
    return stream.normal(tuple(input.shape), dtype or input.dtype)


def _parse_shape_and_dtype(
    size: tuple[Any, ...], options: dict[str, Any]
) -> tuple[Shape, torch.dtype]:
    """Return the shape and dtype of a call like `rand(2, 3)`, `rand((2, 3))` or `rand(size=s)`."""
    is_sequence = len(size) == 1 and not isinstance(size[0], int | torch.SymInt)
    shape = options.get("size", size[0] if is_sequence else size)
    return tuple(shape), options.get("dtype") or torch.get_default_dtype()


def _randint(
    stream: KeyedStream, *args: Any, low: int = 0, dtype: torch.dtype | None = None, **kwargs: Any
):
    """Implement `torch.randint` with reproducible random numbers from `stream`."""
    names = ("high", "size") if len(args) + len(kwargs.keys() & {"high", "size"}) < 3 else ()
    kwargs |= dict(zip(names or ("low", "high", "size"), args, strict=False))
    low = kwargs.get("low", low)
    shape = tuple(kwargs["size"])
    return (stream.draw_bits(shape) % (kwargs["high"] - low) + low).to(dtype or torch.int64)


def _bernoulli(stream: KeyedStream, input: Tensor, p: float | None = None) -> Tensor:
    """Implement `torch.bernoulli` with reproducible random numbers from `stream`."""
    probability = input if p is None else p
    return (stream.uniform(tuple(input.shape), torch.float32) < probability).to(input.dtype)


def _bernoulli_(stream: KeyedStream, tensor: Tensor, p: Any = 0.5) -> Tensor:
    """Implement `Tensor.bernoulli_` with reproducible random numbers from `stream`."""
    dtype = tensor.dtype if tensor.is_floating_point() else torch.float32
    return tensor.copy_(stream.uniform(tuple(tensor.shape), dtype) < p)


def _uniform_(stream: KeyedStream, tensor: Tensor, low=0.0, high=1.0, **kwargs: Any) -> Tensor:
    """Implement `Tensor.uniform_`, whose bounds also have the keywords `from` and `to`."""
    low = kwargs.get("from", low)
    high = kwargs.get("to", high)
    dtype = tensor.dtype if tensor.is_floating_point() else torch.float32
    return tensor.copy_(low + (high - low) * stream.uniform(tuple(tensor.shape), dtype))


def _normal_(stream: KeyedStream, tensor: Tensor, mean=0.0, std=1.0) -> Tensor:
    """Implement `Tensor.normal_` with reproducible random numbers from `stream`."""
    return tensor.copy_(stream.normal(tensor.shape, tensor.dtype) * std + mean)


def _exponential_(stream: KeyedStream, tensor: Tensor, lambd=1.0) -> Tensor:
    """Implement `Tensor.exponential_` with reproducible random numbers from `stream`."""
    dtype = _choose_sampling_dtype(tensor.dtype)
    # Never 0, since gumbel_softmax takes the logarithm.
    drawn = stream.uniform(tuple(tensor.shape), dtype).clamp(min=torch.finfo(dtype).eps / 4)
    return tensor.copy_((-torch.log1p(-drawn) / lambd).clamp(min=torch.finfo(tensor.dtype).tiny))


def _make_batched_tensor_factory(function: Any) -> Callable[..., Tensor]:
    """Wrap a function such as `torch.empty` so that each client under vmap gets its own tensor.

    The wrapper takes a `KeyedStream` as an extra first argument. It returns zeros that are batched
    over the clients, so that they can be filled in place with different random numbers.
    """
    return lambda stream, *args, **kwargs: stream.make_per_client_zeros(function(*args, **kwargs))


# Functions of torch, written in Python, that draw random numbers inside.
COMPOSITE_FUNCTIONS = {F.multi_head_attention_forward, F.gumbel_softmax}
# The keyed replacement of each function; it takes a `KeyedStream` before the original arguments.
KEYED_FUNCTIONS: dict[Any, Callable[..., Any]] = {
    F.dropout: _dropout,
    torch.dropout: _dropout,
    F.dropout1d: _make_feature_dropout(3),
    F.dropout2d: _make_feature_dropout(3),
    F.dropout3d: _make_feature_dropout(5),
    F.alpha_dropout: _alpha_dropout,
    F.feature_alpha_dropout: _feature_alpha_dropout,
    F.scaled_dot_product_attention: _scaled_dot_product_attention,
    torch.rand: _rand,
    torch.randn: _randn,
    torch.rand_like: _rand_like,
    torch.randn_like: _randn_like,
    torch.randint: _randint,
    torch.bernoulli: _bernoulli,
    Tensor.bernoulli: _bernoulli,
    Tensor.bernoulli_: _bernoulli_,
    Tensor.uniform_: _uniform_,
    Tensor.normal_: _normal_,
    Tensor.exponential_: _exponential_,
    torch.empty: _make_batched_tensor_factory(torch.empty),
    Tensor.new_empty: _make_batched_tensor_factory(Tensor.new_empty),
}


def has_keyed_implementation(function: Any) -> bool:
    """Return whether a torch function has a replacement that draws from a `KeyedStream`.

    Other random functions need torch's global generators, so clients cannot be vectorized.
    """
    return function in KEYED_FUNCTIONS or function in COMPOSITE_FUNCTIONS
