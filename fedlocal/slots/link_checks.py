"""Check a bound strategy's compressors: their formats, their density and their stability."""

import sys
from collections.abc import Iterator

import torch
from torch import Tensor

from fedlocal.slots.component import is_shipped_with_fedlocal, walk_fields
from fedlocal.slots.compress.base import Compressor, Field
from fedlocal.slots.compress.stable_rate import HasInstabilities, Instability, adds_large_noise
from fedlocal.slots.correction.drift import find_damped_form
from fedlocal.slots.mixing.server_steps import check_shifted_compression
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.outputs import NOTICES
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.rng import Purpose, create_generator
from fedlocal.vectors.trees import Tree

log = get_logger(__name__)

DRIFT_RATE_PREFIX = "fedlocal: drift_rate="
# The number of rounds belongs to no component.
_SINGLE_ROUND = Instability(
    "downlink",
    adds_large_noise,
    cause="no later round corrects the noise of its only broadcast",
    remedy="use downlink=fp8, or strategy=local_sgd",
)


def check_compressor_formats(strategy: Strategy, flat_params: Tensor) -> None:
    """Check that the uplink and downlink compressors produce the message format they declare.

    Each compressor encodes a vector of zeros, and the result is compared with its `layout`.
    The strategy is bound, and `flat_params` [P] are the model's parameters.

    Raises:
        ValueError: An encoded tensor has another length or floating-point type than declared, or a
            `Shifted` compressor lacks the matching aggregation rule.

    >>> from strategies import local_sgd
    >>> check_compressor_formats(local_sgd(), torch.zeros(3))
    """
    check_shifted_compression(strategy.uplink, strategy.downlink, strategy.mixing)
    size = len(flat_params)
    dtype = flat_params.dtype
    for slot in ("uplink", "downlink"):
        compressor: Compressor = getattr(strategy, slot)
        noise = flat_params.new_zeros(compressor.noise_size(size))
        message, _ = compressor.encode(
            torch.zeros_like(flat_params), compressor.init(flat_params), noise
        )
        name = f"{slot}={compressor}"
        for tensor, field in _pair_tensors_with_fields(name, message, compressor.layout(size)):
            if tensor.numel() != field.length:
                raise ValueError(
                    f"{name} encodes {tensor.numel()} values where its layout declares"
                    f" {field.length}; declare as many as are sent"
                )
            if field.bits == 0 and tensor.is_floating_point() and tensor.dtype != dtype:
                raise ValueError(
                    f"{name} encodes {tensor.dtype} where its layout declares floating point of the"
                    f" run's {dtype}, which would be counted and sent; encode {dtype}, or the bits"
                    f" as unsigned integers with Field({field.length},"
                    f" bits={8 * tensor.dtype.itemsize})"
                )


def _pair_tensors_with_fields(
    compressor_name: str, message: Tree, layout: Tree
) -> Iterator[tuple[Tensor, Field]]:
    """Yield each tensor of a message with its `Field`; raise ValueError if the nesting differs."""
    if isinstance(layout, Field) and isinstance(message, Tensor):
        yield message, layout
        return
    is_nested = isinstance(message, tuple) and not isinstance(layout, Field)
    if not is_nested or len(message) != len(layout):
        raise ValueError(
            f"{compressor_name} encodes a message whose structure differs from its layout;"
            " make the two match"
        )
    for part, part_layout in zip(message, layout, strict=True):
        yield from _pair_tensors_with_fields(compressor_name, part, part_layout)


def check_uplink_density(strategy: Strategy, flat_params: Tensor) -> None:
    """Raise ValueError if uploads are too sparse for coordinate-wise robust aggregation.

    If the uplink compressor zeroes more than half of the values, an aggregation rule such as the
    coordinate-wise median returns mostly zeros.

    The check sends a random normal vector over the uplink, and counts the nonzero decoded values.
    The vector is as long as the model's `flat_params` [P].
    """
    uplink = strategy.uplink
    mixing = strategy.mixing
    size = len(flat_params)
    if not mixing.coordinatewise or uplink.lossless:
        return
    rng = create_generator(0, Purpose.MIXING)
    v = torch.from_numpy(rng.standard_normal(size)).to(flat_params)
    noise = torch.from_numpy(rng.random(uplink.noise_size(size))).to(flat_params)
    message, _ = uplink.encode(v, uplink.init(flat_params), noise)
    density = int(uplink.decode(message, noise, size).count_nonzero()) / size
    if density < 0.5:
        raise ValueError(
            f"mixing={type(mixing).__name__} ranks the values of each coordinate, and after"
            f" uplink={uplink} only {100 * density:.2g} % of them are nonzero, so the result is 0;"
            " use mixing=geometric_median, multi_krum or centered_clipping, or send more than half"
        )


def report_stability(strategy: Strategy, size: int) -> None:
    """Print a bound strategy's drift rate, once in a sweep, and warn of its unstable pairs."""
    damped = find_damped_form(strategy.correction)
    if damped is not None and damped.applied_rate != 1:
        origin = ", chosen for the uplink" if damped.is_default else ""
        line = f"{DRIFT_RATE_PREFIX}{damped.applied_rate:.3g}{origin}; the paper's rule has 1"
        if NOTICES.is_new(line):
            print(line, file=sys.stderr, flush=True)
    for warning in describe_unstable_pairs(strategy, size):
        log.warning("%s", warning)


def advise_on_divergence(strategy: Strategy, size: int, usual_advice: str) -> str:
    """Return the advice for a diverging run, which names its unstable pairs first."""
    pairs = describe_unstable_pairs(strategy, size)
    return f"{'; '.join(pairs)}. Otherwise, {usual_advice}" if pairs else usual_advice


def describe_unstable_pairs(strategy: Strategy, size: int) -> list[str]:
    """Return a warning for each link with which a strategy, bound to `size` parameters, fails."""
    instabilities = [
        instability
        for part in walk_fields(strategy)
        if isinstance(part, HasInstabilities) and is_shipped_with_fedlocal(type(part))
        for instability in part.list_instabilities()
    ]
    if strategy.rounds == 1:
        instabilities.append(_SINGLE_ROUND)
    warnings = dict[str, str]()
    for link, applies, cause, remedy in instabilities:
        compressor: Compressor = getattr(strategy, link)
        if not compressor.lossless and applies(compressor, size):
            warnings[link] = (
                f"this method may not converge with {link}={name_compressor(compressor)}, even at"
                f" a smaller lr, because {cause}; {remedy}"
            )
    return [*warnings.values()]


def name_compressor(compressor: Compressor) -> str:
    """Return the nested class names, without the layers' shapes that a bound repr lists."""
    name = type(compressor).__name__
    wrapped = getattr(compressor, "compressor", None)
    return f"{name}({name_compressor(wrapped)})" if isinstance(wrapped, Compressor) else name
