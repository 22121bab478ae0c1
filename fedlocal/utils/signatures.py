"""Read the signatures of users' functions and classes."""

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any


def read_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return a signature, also if its annotations use names that only a type checker imports."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)  # noqa: TID251
