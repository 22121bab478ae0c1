"""Replace objects inside a user's components, without changing the originals."""

import sys
from collections.abc import Callable
from copy import copy
from typing import Any

# Packages whose objects hold no components.
_OPAQUE_PACKAGES = frozenset({"numpy", "pandas", "scipy", "torch", *sys.stdlib_module_names})


def map_nested(function: Callable[[Any], Any], root: Any) -> Any:
    """Return `root` with `function` applied to every nested item and attribute, and to itself.

    The innermost objects come first, and each is visited once. A container or object whose contents
    change is copied, so the original stays as it is.

    >>> from collections import Counter, namedtuple
    >>> pair = namedtuple("Pair", "x y")(1, (1, 3))
    >>> map_nested(lambda part: 2 if part == 1 else part, [pair, Counter(a=1)])
    [Pair(x=2, y=(2, 3)), Counter({'a': 2})]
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
    """Return a copy of `owner` with `function` applied to its direct items or attributes.

    Lists, tuples and dicts have their items mapped, and other objects their attributes. `owner`
    itself is returned if nothing changes, or if it is a class or another object of torch, NumPy,
    pandas, SciPy or the standard library.
    """
    if isinstance(owner, list | tuple):
        children = dict(enumerate(owner))
    elif isinstance(owner, dict):
        children = owner
    elif type(owner).__module__.partition(".")[0] in _OPAQUE_PACKAGES or isinstance(owner, type):
        return owner
    else:
        children = getattr(owner, "__dict__", {})
    mapped = {key: function(child) for key, child in children.items()}
    if all(mapped[key] is child for key, child in children.items()):
        return owner
    if isinstance(owner, list | tuple):
        # A named tuple takes an iterable only through `_make`.
        return getattr(owner, "_make", type(owner))(mapped.values())
    changed = copy(owner)
    dict.update(changed if isinstance(changed, dict) else vars(changed), mapped)
    return changed
