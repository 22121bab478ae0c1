"""The functions of `strategies`, with equal client weights unless a test states others.

Most papers, and so most oracles, take the plain mean: `from tests.support.equal_weights import
local_sgd` suits them.
"""

from collections.abc import Callable
from functools import cache, wraps
from inspect import signature
from typing import Any

import strategies
from fedlocal import Strategy


@cache
def __getattr__(name: str) -> Callable[..., Strategy]:
    if name.startswith("_"):
        raise AttributeError(name)
    build = getattr(strategies, name)

    @wraps(build)
    def build_with_equal_weights(*arguments: Any, **settings: Any) -> Strategy:
        stated = signature(build).bind(*arguments, **settings).arguments
        return build(**{"weights": "uniform", **stated})

    return build_with_equal_weights
