"""American aliases of the keys, arguments and values that are stored with a British spelling."""

import re
from collections.abc import Callable, Collection
from functools import wraps
from typing import Any, Protocol, overload

from fedlocal.utils.user_code import read_signature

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


class _AliasedFunction[**P, R](Protocol):
    """The static type of a decorated function that accepts `optimizer=` as well as `optimiser=`."""

    @overload
    def __call__(self, *args: Any, optimizer: str, **named: Any) -> R: ...
    @overload
    def __call__(self, *args: P.args, **named: P.kwargs) -> R: ...


def accept_aliases[**P, R](function: Callable[P, R]) -> _AliasedFunction[P, R]:
    """Decorate a function so that it also accepts American spellings of its keyword arguments.

    For example, `optimizer=` is passed on as `optimiser=`. Giving both raises TypeError.
    """
    parameters = read_signature(function).parameters
    aliases = [alias for alias, stored in STORED_SPELLINGS.items() if stored in parameters]

    @wraps(function)
    def call(*args: Any, **named: Any) -> R:
        for alias in named.keys() & aliases:
            if STORED_SPELLINGS[alias] in named:
                raise TypeError(describe_spelling_clash(alias, STORED_SPELLINGS[alias]))
            named[STORED_SPELLINGS[alias]] = named.pop(alias)
        return function(*args, **named)

    ACCEPTED_ALIASES[call] = aliases
    return call


def accept_american_field_names[T](kind: type[T]) -> type[T]:
    """Decorate a dataclass so that its constructor also accepts American spellings of its fields.

    For example, `optimizer=` sets the field `optimiser`.
    """
    kind.__init__ = accept_aliases(kind.__init__)  # pyright: ignore[reportAttributeAccessIssue]
    ACCEPTED_ALIASES[kind] = ACCEPTED_ALIASES[kind.__init__]
    return kind


def describe_spelling_clash(first_spelling: str, second_spelling: str) -> str:
    """Return the error message for a setting given in both American and British spelling."""
    return f"{first_spelling} and {second_spelling} are two spellings of one setting; give only one"


def to_stored_spelling(text: str) -> str:
    """Convert the American option names in a text to the British ones that saved runs use.

    Only the whole words in `STORED_SPELLINGS` change, such as "optimizer" to "optimiser".
    """
    return ALIAS_PATTERN.sub(lambda found: STORED_SPELLINGS[found[0]], text)


def match_spelling(name: str, valid_names: Collection[str]) -> str:
    """Return the spelling of `name` that occurs among the valid names in `valid_names`.

    For example, "optimizer" becomes "optimiser" if only the British form is valid. A name that is
    valid as it is, or in neither spelling, is returned unchanged.
    """
    stored = to_stored_spelling(name)
    return stored if name not in valid_names and stored in valid_names else name
