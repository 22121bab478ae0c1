"""The names under which files store named tuples.

A class of fedlocal is stored as "fedlocal:Class", so that its module can move; the architecture
tests keep these names unique. Any other class is stored as "module:Class".
"""

import sys
from typing import Any

_PACKAGE = "fedlocal"
_BUILT_IN_CLASSES = dict[str, type]()


def format_tuple_name(tuple_class: type) -> str:
    """Return the name under which a file stores a class of named tuples."""
    module = tuple_class.__module__
    return f"{_PACKAGE if module.startswith(f'{_PACKAGE}.') else module}:{tuple_class.__qualname__}"


def find_tuple_class(name: str) -> Any:
    """Return the class of a stored name; None unless it is imported, since no file may import."""
    module, _, class_name = name.partition(":")
    if module != _PACKAGE:
        return _find_member(module, class_name)
    if name not in _BUILT_IN_CLASSES:
        for one in tuple.__subclasses__():
            # The stand-in for a class that a message names is no member of its module.
            is_member = _find_member(one.__module__, one.__qualname__) is one
            if is_member and one.__module__.startswith(f"{_PACKAGE}."):
                _BUILT_IN_CLASSES[format_tuple_name(one)] = one
    return _BUILT_IN_CLASSES.get(name)


def _find_member(module: str, dotted_name: str) -> Any:
    """Return a member of an imported module, or None; a lazy module's imports are not triggered."""
    member = sys.modules.get(module)
    for name in dotted_name.split("."):
        member = getattr(member, "__dict__", {}).get(name)
    return member
