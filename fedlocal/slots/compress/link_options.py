"""Build the compressor of the uplink or downlink from its settings."""

from fedlocal.slots.compress.base import Compressor
from fedlocal.slots.compress.feedback import DecayedFeedback, ErrorFeedback
from fedlocal.slots.compress.per_layer import PerLayer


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
