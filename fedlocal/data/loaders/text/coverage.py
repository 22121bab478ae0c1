"""Warn when a large fraction of the tokens is out of vocabulary."""

from collections.abc import Mapping
from typing import Any

from numpy.typing import NDArray

from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# A vocabulary that fits its texts leaves a few percent of the tokens unknown.
_UNKNOWN_FRACTION_THRESHOLD = 0.2


def warn_of_unknown_tokens(
    source: object, tokens_by_split: Mapping[str, NDArray[Any]], unknown_id: int, advice: str
) -> None:
    """Warn about the splits or files in which a large fraction of the tokens is unknown.

    Args:
        source: The dataset or the tokenizer, for the message.
        tokens_by_split: The tokens of each set or file, without padding.
        unknown_id: Index of the unknown token.
        advice: The likely fix.
    """
    shares = {
        name: (part == unknown_id).mean() for name, part in tokens_by_split.items() if part.size
    }
    large = [
        f"{share:.0%} of {name}"
        for name, share in shares.items()
        if share >= _UNKNOWN_FRACTION_THRESHOLD
    ]
    if large:
        more = f" and {len(large) - 4} more" * (len(large) > 4)
        log.warning("%s: unknown tokens are %s%s; %s", source, ", ".join(large[:4]), more, advice)
