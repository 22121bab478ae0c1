"""Check that a sampling draws its cohorts exactly as the privacy accounting assumes."""

from fedlocal._compat.member_clashes import meant
from fedlocal.slots.sampling import Sampling

# The methods of a sampling that select clients.
DRAWING = "cohort", "select", "choose"


def is_sampled_like(sampling: Sampling, *kinds: type[Sampling]) -> bool:
    """Return whether a sampling draws its cohorts as one of these classes does.

    A subclass with its own selection rule may sample some clients more often, or reveal which
    clients take part.
    """
    actual = type(sampling)
    return any(
        issubclass(actual, kind)
        and all(meant(actual, part) is meant(kind, part) for part in DRAWING)
        for kind in kinds
    )
