"""The lines with which a run reports its drift rate and its unstable pairs of components."""

import sys

from fedlocal.slots.component import is_shipped_with_fedlocal, walk_fields
from fedlocal.slots.compress.base import Compressor
from fedlocal.slots.correction.drift import find_damped_form
from fedlocal.slots.stability import HasInstabilities, Instability, adds_large_noise
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.outputs import NOTICES
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

DRIFT_RATE_PREFIX = "fedlocal: drift_rate="
# The number of rounds belongs to no component.
_SINGLE_ROUND = Instability(
    "downlink",
    adds_large_noise,
    cause="no later round corrects the noise of its only broadcast",
    remedy="use downlink=fp8, or strategy=local_sgd",
)


def report_stability(strategy: Strategy, size: int) -> None:
    """Print a bound strategy's drift rate, once in a sweep, and warn of its unstable pairs."""
    if (line := _describe_drift_rate(strategy)) and NOTICES.is_new(line):
        print(line, file=sys.stderr, flush=True)
    for warning in describe_unstable_pairs(strategy, size):
        log.warning("%s", warning)


def advise_on_divergence(strategy: Strategy, size: int, usual_advice: str) -> str:
    """Return the advice for a diverging run, which names its unstable pairs first."""
    pairs = describe_unstable_pairs(strategy, size)
    return f"{'; '.join(pairs)}. Otherwise, {usual_advice}" if pairs else usual_advice


def _describe_drift_rate(strategy: Strategy) -> str:
    """Return the line that states a bound strategy's drift rate; "" unless it is below 1."""
    damped = find_damped_form(strategy.correction)
    if damped is None or damped.applied_rate == 1:
        return ""
    origin = ", chosen for the uplink" if damped.is_default else ""
    return f"{DRIFT_RATE_PREFIX}{damped.applied_rate:.3g}{origin}; the paper's rule has 1"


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
                f"this method may not converge with {link}={_name_compressor(compressor)}, even at"
                f" a smaller lr, because {cause}; {remedy}"
            )
    return [*warnings.values()]


def _name_compressor(compressor: Compressor) -> str:
    """Return the nested class names, without the layers' shapes that a bound repr lists."""
    name = type(compressor).__name__
    wrapped = getattr(compressor, "compressor", None)
    return f"{name}({_name_compressor(wrapped)})" if isinstance(wrapped, Compressor) else name
