"""Caches of functions that take a class, which keep a user's classes and modules alive."""

from collections.abc import Callable
from functools import cache
from typing import cast

_clearers = list[Callable[[], None]]()


def cache_by_class[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Cache a function's results until `clear_class_caches` is called."""
    cached = cache(function)
    _clearers.append(cached.cache_clear)
    return cast("Callable[P, R]", cached)


def clear_class_caches() -> None:
    """Empty these caches, so that the data of unloaded modules can be freed."""
    for clear in _clearers:
        clear()
