"""Seed the generators that a dataset or its transforms hold, as those of Albumentations do."""

import random
from collections.abc import Sequence
from inspect import isclass, ismodule
from typing import Any

import numpy as np
import torch

_GENERATORS = (np.random.Generator, np.random.RandomState, random.Random, torch.Generator)
# Levels of attributes that are searched, and the most entries of a container that is searched.
_DEPTH, _ENTRIES = 8, 100


def find_generators(dataset: Any) -> list[Any]:
    """Return the random generators among an object's attributes, theirs, and so on."""
    seen, level = {id(dataset): dataset}, [dataset]
    for _ in range(_DEPTH):
        new = {id(part): part for one in level for part in _list_parts(one) if id(part) not in seen}
        seen, level = seen | new, [*new.values()]
    return [one for one in seen.values() if isinstance(one, _GENERATORS)]


def seed_generators(generators: Sequence[Any], seed: int) -> None:
    """Give each generator a seed of its own that follows from `seed`."""
    for number, generator in enumerate(generators, 1):
        own = int(np.random.SeedSequence([seed, number]).generate_state(1)[0])
        if isinstance(generator, np.random.Generator):
            generator.bit_generator.state = type(generator.bit_generator)(own).state
        elif isinstance(generator, torch.Generator):
            generator.manual_seed(own)
        else:
            generator.seed(own)


def _list_parts(value: Any) -> Sequence[Any]:
    if isinstance(value, dict | list | tuple):
        parts = value.values() if isinstance(value, dict) else value
        return [*parts] if len(parts) <= _ENTRIES else ()
    return () if ismodule(value) or isclass(value) else [*getattr(value, "__dict__", {}).values()]
