"""Seed the generators that a dataset, its transforms or a `collate_fn` hold."""

import pickle
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from inspect import getclosurevars, isclass, isfunction, ismethod, ismodule
from typing import Any

import numpy as np
import torch

_NUMPY_GENERATOR_TYPES = (np.random.Generator, np.random.RandomState)
_GENERATOR_TYPES = (*_NUMPY_GENERATOR_TYPES, random.Random, torch.Generator)
# Levels of attributes that are searched, and the most entries of a container that is searched.
_MAX_SEARCH_DEPTH = 8
_MAX_CONTAINER_ENTRIES = 100
# A larger seed comes from the operating system.
_LARGEST_SEED = 1 << 64


class DatasetGenerators:
    """Seeds and restores the random number generators that a dataset or its transforms hold.

    Generators that start in the same state always get the same seed, so paired transforms (such as
    those of an image and its mask) stay synchronized.
    """

    def __init__(self, generators: Sequence[Any]) -> None:
        self.generators = generators
        firsts = dict[bytes, int]()
        self._seed_indices = [
            firsts.setdefault(one, n) for n, one in enumerate(self.read_states(), 1)
        ]

    @property
    def is_unseeded(self) -> bool:
        """True if a NumPy generator was created without a seed; other kinds do not record it."""
        # Both kinds pickle as a call on their bit generator.
        sources = (
            one.__reduce__()[1][0]
            for one in self.generators
            if isinstance(one, _NUMPY_GENERATOR_TYPES)
        )
        seeds = (getattr(getattr(one, "seed_seq", None), "entropy", None) for one in sources)
        return any(isinstance(seed, int) and seed > _LARGEST_SEED for seed in seeds)

    def read_states(self) -> list[bytes]:
        """Return each generator's pickled state, for comparisons."""
        return [pickle.dumps(_get_generator_state(one)) for one in self.generators]

    def seed(self, seed: int) -> None:
        """Reseed each generator with a seed derived from `seed`."""
        for number, generator in zip(self._seed_indices, self.generators, strict=True):
            derived_seed = int(np.random.SeedSequence([seed, number]).generate_state(1)[0])
            if isinstance(generator, np.random.Generator):
                _set_generator_state(generator, type(generator.bit_generator)(derived_seed).state)
            elif isinstance(generator, np.random.RandomState):
                _set_generator_state(generator, np.random.RandomState(derived_seed).get_state())
            elif isinstance(generator, torch.Generator):
                generator.manual_seed(derived_seed)
            else:
                generator.seed(derived_seed)

    @contextmanager
    def preserve_states(self) -> Iterator[None]:
        """Restore the generators' states on exit, so that the next run finds them unchanged."""
        states = [*map(_get_generator_state, self.generators)]
        try:
            yield
        finally:
            for generator, state in zip(self.generators, states, strict=True):
                _set_generator_state(generator, state)


def find_rngs_in_attributes(dataset: Any) -> list[Any]:
    """Search an object's attributes recursively for random generators."""
    return _search_for_rngs(dataset, _list_child_objects)


def find_rngs_in_callable(function: Any) -> list[Any]:
    """Find the random generators in a callable's attributes, closure, globals and arguments."""
    global_rng = getattr(random.random, "__self__", None)
    return [
        one for one in _search_for_rngs(function, _list_referenced_objects) if one is not global_rng
    ]


def snapshot_global_rng_states() -> list[bytes]:
    """Return the states of the global generators of Python, NumPy and PyTorch."""
    states = random.getstate(), np.random.get_state(), _get_generator_state(torch.default_generator)
    return [*map(pickle.dumps, states)]


def _search_for_rngs(root: Any, list_children: Callable[[Any], Sequence[Any]]) -> list[Any]:
    """Search breadth-first for random generators; `list_children` returns an object's children."""
    seen = {id(root): root}
    level = [root]
    for _ in range(_MAX_SEARCH_DEPTH):
        new = {
            id(part): part for one in level for part in list_children(one) if id(part) not in seen
        }
        seen = seen | new
        level = [*new.values()]
    found = (one for one in seen.values() if isinstance(one, _GENERATOR_TYPES))
    return [one for one in found if not isinstance(one, random.SystemRandom)]


def _list_child_objects(value: Any) -> Sequence[Any]:
    """Return the objects directly inside `value`, for a recursive search for random generators.

    These are the values of a dict, list or tuple, or an instance's attribute values. Modules,
    classes and containers of more than 100 entries give nothing.
    """
    if isinstance(value, dict | list | tuple):
        parts = value.values() if isinstance(value, dict) else value
        return [*parts] if len(parts) <= _MAX_CONTAINER_ENTRIES else ()
    return () if ismodule(value) or isclass(value) else [*getattr(value, "__dict__", {}).values()]


def _list_referenced_objects(value: Any) -> Sequence[Any]:
    """Return the objects that `value` refers to, for a recursive search for random generators.

    A user's function gives its closure variables, globals and defaults; a `partial` its function
    and arguments; a method its instance. Other objects give their items or attribute values.
    """
    if isinstance(value, partial):
        return [value.func, value.args, value.keywords]
    if ismethod(value):
        return [value.__self__]
    if isfunction(value) and not str(value.__module__).startswith(("torch", "fedlocal.")):
        # A variable of a closure may have no value yet.
        with suppress(ValueError):
            used = getclosurevars(value)
            named = sorted({**used.globals, **used.nonlocals}.items())
            return [*(part for _, part in named), value.__defaults__]
    return _list_child_objects(value)


def _get_generator_state(generator: Any) -> Any:
    """Return the state of a Python, NumPy or torch random number generator."""
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    if isinstance(generator, torch.Generator):
        return generator.get_state().numpy()
    return generator.getstate() if isinstance(generator, random.Random) else generator.get_state()


def _set_generator_state(generator: Any, state: Any) -> None:
    """Restore a saved state of a Python, NumPy or torch random number generator."""
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    elif isinstance(generator, torch.Generator):
        generator.set_state(torch.from_numpy(state))
    elif isinstance(generator, random.Random):
        generator.setstate(state)
    else:
        generator.set_state(state)
