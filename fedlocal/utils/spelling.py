"""American aliases of the keys, arguments and values that are stored with a British spelling."""

import re
from collections.abc import Callable, Collection
from functools import wraps
from inspect import signature
from typing import Any, ParamSpec, Protocol, TypeVar, overload

# The stored word of each alias.
STORED_SPELLINGS = {
    "learned": "learnt",
    "nearest_neighbor_mixing": "nearest_neighbour_mixing",
    "optimizer": "optimiser",
    "quantizer": "quantiser",
    "vectorized": "vectorised",
}
AMERICAN_SPELLINGS = {stored: alias for alias, stored in STORED_SPELLINGS.items()}
ALIAS_PATTERN = re.compile(rf"\b({'|'.join(STORED_SPELLINGS)})\b")
# The aliases of each decorated function or class; a user's subclass or wrapper is not listed.
ACCEPTED_ALIASES: dict[object, list[str]] = {}

P = ParamSpec("P")
R = TypeVar("R", covariant=True)
T = TypeVar("T")


class _AliasedFunction(Protocol[P, R]):
    """The type of a function that also accepts `optimizer=` for its British keyword."""

    @overload
    def __call__(self, *args: Any, optimizer: str, **named: Any) -> R: ...
    @overload
    def __call__(self, *args: P.args, **named: P.kwargs) -> R: ...


def accept_aliases(function: Callable[P, R]) -> _AliasedFunction[P, R]:
    """Let a function also take its British keyword arguments in the American spelling."""
    aliases = [
        alias
        for alias in STORED_SPELLINGS
        if STORED_SPELLINGS[alias] in signature(function).parameters
    ]

    @wraps(function)
    def call(*args: Any, **named: Any) -> R:
        for alias in named.keys() & aliases:
            if STORED_SPELLINGS[alias] in named:
                raise TypeError(describe_clash(alias, STORED_SPELLINGS[alias]))
            named[STORED_SPELLINGS[alias]] = named.pop(alias)
        return function(*args, **named)

    ACCEPTED_ALIASES[call] = aliases
    return call


def accept_field_aliases(kind: type[T]) -> type[T]:
    """Let a dataclass's constructor also take British field names in the American spelling."""
    kind.__init__ = accept_aliases(kind.__init__)  # pyright: ignore[reportAttributeAccessIssue]
    ACCEPTED_ALIASES[kind] = ACCEPTED_ALIASES[kind.__init__]
    return kind


def describe_clash(first: str, second: str) -> str:
    """Return the error message for a setting that is given in both spellings."""
    return f"{first} and {second} are two spellings of one setting; give only one"


def to_stored_spelling(text: str) -> str:
    """Replace American aliases in a text by the British spellings under which they are stored."""
    return ALIAS_PATTERN.sub(lambda found: STORED_SPELLINGS[found[0]], text)


def match_spelling(name: str, known: Collection[str]) -> str:
    """Return a name's British spelling if only that is in `known`; otherwise the name itself."""
    return (
        to_stored_spelling(name)
        if name not in known and to_stored_spelling(name) in known
        else name
    )
