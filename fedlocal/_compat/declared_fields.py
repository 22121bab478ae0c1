"""Read the fields of a new class before `dataclass` has processed it."""

import inspect
import sys
from dataclasses import Field
from typing import Any


def list_declared_fields(cls: type) -> list[str]:
    """Return the names of the dataclass fields in a class's body, without inherited ones."""
    return [
        name
        for name, hint in _read_annotations(cls).items()
        if "ClassVar" not in str(hint) and "KW_ONLY" not in str(hint)
    ]


def _read_annotations(cls: type) -> dict[str, Any]:
    """Return the annotations of a class that is still being created, on any Python version."""
    if sys.version_info < (3, 14):
        return inspect.get_annotations(cls)
    from annotationlib import Format, get_annotations

    # `make_dataclass` adds the annotations only after it has created the class.
    pending = {name: Any for name, value in vars(cls).items() if isinstance(value, Field)}
    # An annotation may use a name that is not defined yet, such as that of the class.
    return get_annotations(cls, format=Format.FORWARDREF) or pending
