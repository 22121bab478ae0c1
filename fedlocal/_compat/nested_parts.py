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


def map_children(function: Callable[[Any], Any], parent: Any) -> Any:
    """Return a copy of `parent` with `function` applied to its direct items or attributes.

    Lists, tuples and dicts have their items mapped, and other objects their attributes. `parent`
    itself is returned if nothing changes, or if it is a class or another object of torch, NumPy,
    pandas, SciPy or the standard library.
    """
    if isinstance(parent, list | tuple):
        children = dict(enumerate(parent))
    elif isinstance(parent, dict):
        children = parent
    elif type(parent).__module__.partition(".")[0] in _OPAQUE_PACKAGES or isinstance(parent, type):
        return parent
    else:
        children = getattr(parent, "__dict__", {})
    mapped = {key: function(child) for key, child in children.items()}
    if all(mapped[key] is child for key, child in children.items()):
        return parent
    if isinstance(parent, list | tuple):
        # A named tuple takes an iterable only through `_make`.
        return getattr(parent, "_make", type(parent))(mapped.values())
    changed = copy(parent)
    dict.update(changed if isinstance(changed, dict) else vars(changed), mapped)
    return changed
