"""The names under which files store named tuples.

A class of fedlocal is stored as "fedlocal:Class", so that its module can move; the architecture
tests keep these names unique. Any other class is stored as "module:Class".
"""

import sys
from functools import reduce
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
        parts = class_name.split(".")
        return reduce(
            lambda owner, part: getattr(owner, part, None), parts, sys.modules.get(module)
        )
    if name not in _BUILT_IN_CLASSES:
        built_in = (one for one in tuple.__subclasses__() if one.__module__.startswith(_PACKAGE))
        _BUILT_IN_CLASSES.update({format_tuple_name(one): one for one in built_in})
    return _BUILT_IN_CLASSES.get(name)
