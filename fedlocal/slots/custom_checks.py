"""Warn where a user's component would not do what its author expects."""

from collections.abc import Iterator, Sequence
from difflib import SequenceMatcher
from inspect import getattr_static, isfunction
from types import CodeType
from typing import Any
from weakref import WeakValueDictionary

from fedlocal.slots.component import Component, find_custom_components, is_shipped_with_fedlocal
from fedlocal.slots.mixing.base import Mixing, WeightedMean
from fedlocal.slots.mixing.private import PrivateMean
from fedlocal.utils.run_warnings import warn

# Members that describe a component, and change none of its computations.
_DECLARATIONS = {"batched_fields", "breaks", "learns", "requires", "unstated"}
# Similarity from which a method's name is taken for a misspelled hook.
_MISSPELLING_SIMILARITY = 0.85
_NUM_SUGGESTIONS = 3
# Names that other frameworks give to the hooks of a `fedlocal.Method`.
_ALIASES = {
    **dict.fromkeys(("fit", "local_train", "client_update", "local_update"), "train"),
    **dict.fromkeys(("eval", "test"), "evaluate"),
    "server_update": "aggregate",
    "setup": "setup_server",
}

# The client optimizers and periods of strategies that weight clients by their examples, by id.
# `dataclasses.replace` hands only the components on to the new strategy, so they carry this fact.
_EXAMPLE_WEIGHTED = WeakValueDictionary[int, Component]()


def remember_if_weighted_by_size(components: Sequence[Any], mixing: Mixing) -> None:
    """Remember a strategy's client optimizer and period if it weights clients by example count.

    A copy made by `dataclasses.replace` shares these objects. This global record thus allows a
    warning if the copy's new aggregation rule drops the weights.
    """
    by_examples = type(mixing) is WeightedMean and mixing.weights in (None, "examples")
    if by_examples:
        _EXAMPLE_WEIGHTED.update({id(one): one for one in components if isinstance(one, Component)})


def warn_of_dropped_size_weighting(components: Sequence[Any], mixing: Mixing) -> None:
    """Warn if a user's aggregation rule with equal weights has replaced an example-weighted mean.

    `components` are the strategy's client optimizer and period. Their identity shows whether the
    strategy was copied from one that weighted clients by example count.
    """
    kind = type(mixing)
    was_weighted = any(id(one) in _EXAMPLE_WEIGHTED for one in components)
    # The guarantee of a private mean needs equal weights.
    if not was_weighted or is_shipped_with_fedlocal(kind) or isinstance(mixing, PrivateMean):
        return
    owner = next(base for base in kind.__mro__ if "weigh" in vars(base))
    if owner is Mixing:
        remedy = "define `def weigh(self, counts, steps): return counts / counts.sum()` in it"
    elif is_shipped_with_fedlocal(owner) and getattr(mixing, "weights", None) == "uniform":
        remedy = "give it weights='examples' (+mixing.weights=examples)"
    else:
        return
    warn(
        f"mixing={kind.__name__} weights all clients equally, but the mean that it replaces weights"
        f" them by their examples; to keep these weights, {remedy}; if equal weights are intended,"
        " give the method weights='uniform' (strategy.weights=uniform)",
        stacklevel=4,
    )


def warn_of_missing_overrides(strategy_field: str, component: Component) -> None:
    """Warn if a user-defined component overrides no base class method, or seems to misspell one.

    Components nested in `component` are checked too. `strategy_field` is the strategy field that
    holds it, such as "mixing", and is named in the warning.
    """
    for part in find_custom_components(component):
        if problem := _describe_missing_overrides(type(part)):
            warn(f"{strategy_field}={type(part).__name__} {problem}", stacklevel=5)


def _describe_missing_overrides(cls: type) -> str:
    """Return a warning if a user's component overrides nothing or misspells a hook; else ""."""
    bases = [base for base in cls.__mro__ if is_shipped_with_fedlocal(base)]
    base = next(base for base in bases if issubclass(base, Component))
    inherited = {name for each in bases for name in vars(each) if not name.startswith("__")}
    members = _collect_user_defined_members(cls)
    hooks = sorted(
        n for n in inherited if n[0] != "_" and isfunction(getattr_static(base, n, None))
    )
    called = {name for value in members.values() for name in _iter_referenced_names(value)}
    methods = [n for n, value in members.items() if isfunction(value) and n[0] != "_"]
    unused = [name for name in methods if name not in inherited and name not in called]
    overrides = members.keys() & inherited - _DECLARATIONS - {"_abc_impl"}
    # A subclass of a complete component may only choose its settings.
    if not overrides and (unused or Component in base.__bases__):
        advice = "; ".join(
            f"{name} is never called, and the nearest hooks are"
            f" {', '.join(_sort_hooks_by_similarity(name, hooks)[:_NUM_SUGGESTIONS])}"
            for name in unused
        )
        advice = advice or f"its hooks are {', '.join(hooks)}"
        return f"overrides no hook, so it acts as a plain {base.__name__}; {advice}"
    return _describe_misnamed_hook(unused, members, hooks)


def suggest_fix_for_misnamed_hook(cls: type, hook_names: list[str]) -> str:
    """Return a "did you mean" text if a user's class seems to misname an override; else "".

    `hook_names` are the names that the class can override. Both misspellings and the names that
    other frameworks use, such as `fit` for `train`, are detected.
    """
    members = _collect_user_defined_members(cls)
    called = {name for value in members.values() for name in _iter_referenced_names(value)}
    unused = [name for name in members if name[0] != "_" and name not in {*hook_names, *called}]
    aliases = (name for name in unused if _ALIASES.get(name, name) not in members)
    if name := next(aliases, None):
        return f"has the method {name}, which is not a hook; did you mean {_ALIASES[name]}?"
    return _describe_misnamed_hook(unused, members, hook_names, 0.75)


def _describe_misnamed_hook(
    unused_names: list[str],
    members: dict[str, Any],
    hook_names: list[str],
    min_similarity: float = _MISSPELLING_SIMILARITY,
) -> str:
    """Return a warning about the first unused name that resembles a missing hook, or "".

    `unused_names` are the `members` that are no hooks, and that no other member refers to.
    """
    for name in unused_names:
        nearest = _sort_hooks_by_similarity(name, hook_names)[0]
        if nearest not in members and _score_name_similarity(name, nearest) >= min_similarity:
            return f"has the method {name}, which is not a hook; did you mean {nearest}?"
    return ""


def _collect_user_defined_members(cls: type) -> dict[str, Any]:
    """Return the attributes of `cls` and of its user-defined bases by name."""
    custom_bases = [one for one in reversed(cls.__mro__[:-1]) if not is_shipped_with_fedlocal(one)]
    return {name: value for base in custom_bases for name, value in vars(base).items()}


def _iter_referenced_names(member: Any) -> Iterator[str]:
    """Yield the attribute names that a method or a property reads, also in nested functions."""
    function = getattr(member, "fget", None) or getattr(member, "func", member)
    code = getattr(getattr(function, "__wrapped__", function), "__code__", function)
    if isinstance(code, CodeType):
        yield from code.co_names
        for constant in code.co_consts:
            yield from _iter_referenced_names(constant)


def _sort_hooks_by_similarity(name: str, hook_names: list[str]) -> list[str]:
    """Sort the overridable `hook_names` by their similarity to `name`, best match first."""
    return sorted(hook_names, key=lambda hook: -_score_name_similarity(name, hook))


def _score_name_similarity(name: str, hook: str) -> float:
    """Return the similarity, in [0, 1], of a user's method name to the overridable name `hook`.

    A name that adds a suffix, such as `mix_models` for `mix`, scores at least
    `_MISSPELLING_SIMILARITY`, so that it is reported as a misspelling.
    """
    ratio = SequenceMatcher(None, name, hook).ratio()
    return max(ratio, _MISSPELLING_SIMILARITY) if name.startswith(f"{hook}_") else ratio
