"""Seed the global generators of Python, NumPy and PyTorch, for code that draws from them."""

import pickle
import random
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

# Bound here, so that `capture_global_seed_calls` does not take our own seeds for a user's.
_seed_python = random.seed
_seed_numpy = np.random.seed


@contextmanager
def use_global_seed(seed: int) -> Iterator[None]:
    """Seed the global random generators of Python, NumPy and PyTorch (CPU) for a `with` block.

    `seed` must be below 2^32. The generators' previous states are restored on exit.
    """
    states = get_global_rng_states()
    try:
        set_global_seeds(seed)
        yield
    finally:
        set_global_rng_states(states)


@contextmanager
def use_torch_seed_for_other_rngs() -> Iterator[None]:
    """Seed Python's and NumPy's global generators with `torch.initial_seed()` for a `with` block.

    This makes user code that draws from these generators reproducible. Their previous states are
    restored on exit.
    """
    python_state = random.getstate()
    numpy_state = np.random.get_state()
    seed = torch.initial_seed()
    try:
        random.seed(seed)
        np.random.seed(divmod(seed, 1 << 32))
        yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)


def set_global_seeds(seed: int) -> None:
    """Seed the global random generators of Python, NumPy and PyTorch (CPU); `seed` < 2^32."""
    _seed_python(seed)
    _seed_numpy(seed)
    # `torch.manual_seed` also visits all devices, which takes half a millisecond.
    torch.default_generator.manual_seed(seed)


def get_global_rng_states() -> dict[str, Any]:
    """Return the global CPU random generators' states, keyed by "python", "numpy" and "torch"."""
    return {
        "python": random.getstate(),
        "numpy": np.random.get_state(),
        "torch": torch.get_rng_state(),
    }


def set_global_rng_states(states: Mapping[str, Any]) -> None:
    """Restore global random generators from states keyed by "python", "numpy" or "torch".

    A generator whose key is missing is left unchanged.
    """
    setters = {
        "python": random.setstate,
        "numpy": np.random.set_state,
        "torch": torch.set_rng_state,
    }
    for name, state in states.items():
        setters[name](state)


def get_changed_rng_states(previous_states: Mapping[str, Any]) -> dict[str, Any]:
    """Return the current states of the global random generators that changed since a snapshot.

    The snapshot `previous_states` and the result are keyed by "python", "numpy" or "torch". Only
    the generators in the snapshot are compared.
    """
    current = get_global_rng_states()
    return {
        name: current[name]
        for name in previous_states
        if _serialize_rng_state(current[name]) != _serialize_rng_state(previous_states[name])
    }


def _serialize_rng_state(state: Any) -> bytes:
    """Return a random generator's state as bytes, so that states can be compared."""
    return pickle.dumps(state.numpy() if isinstance(state, torch.Tensor) else state)
