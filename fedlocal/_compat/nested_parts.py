"""Replace objects inside a user's components, without changing the originals."""

import sys
from collections.abc import Callable
from copy import copy
from typing import Any

# Packages whose objects hold no components.
_OPAQUE = frozenset({"numpy", "pandas", "scipy", "torch", *sys.stdlib_module_names})


def map_nested(function: Callable[[Any], Any], root: Any) -> Any:
    """Apply a function to an object and to all that it holds, the innermost objects first.

    >>> map_nested(lambda part: 2 if part == 1 else part, [(1, 3), {"a": 1}])
    [(2, 3), {'a': 2}]
    """
    results: dict[int, Any] = {}

    def visit(value: Any) -> Any:
        if id(value) not in results:
            # Ends a cycle of references.
            results[id(value)] = value
            results[id(value)] = function(map_children(visit, value))
        return results[id(value)]

    return visit(root)


def map_children(function: Callable[[Any], Any], owner: Any) -> Any:
    """Apply a function to items or attributes; return the owner itself if none of them changes."""
    kind = type(owner)
    if kind in (list, tuple):
        children = dict(enumerate(owner))
    elif kind is dict:
        children = owner
    elif kind.__module__.partition(".")[0] in _OPAQUE or isinstance(owner, type):
        return owner
    else:
        children = getattr(owner, "__dict__", {})
    mapped = {key: function(child) for key, child in children.items()}
    if all(mapped[key] is child for key, child in children.items()):
        return owner
    if kind in (list, tuple, dict):
        return mapped if kind is dict else kind(mapped.values())
    changed = copy(owner)
    vars(changed).update(mapped)
    return changed
