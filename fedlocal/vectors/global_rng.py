"""Seed the global generators of Python, NumPy and PyTorch, for code that draws from them."""

import random
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch


@contextmanager
def seed_globals(seed: int) -> Iterator[None]:
    """Seed the generators on the CPU with a number below 2^32, and restore them afterwards."""
    of_python, of_numpy, of_torch = random.getstate(), np.random.get_state(), torch.get_rng_state()
    try:
        set_global_seeds(seed)
        yield
    finally:
        random.setstate(of_python)
        np.random.set_state(of_numpy)
        torch.set_rng_state(of_torch)


@contextmanager
def follow_torch_seed() -> Iterator[None]:
    """Give Python and NumPy the seed that PyTorch has, and restore their generators afterwards."""
    of_python, of_numpy, seed = random.getstate(), np.random.get_state(), torch.initial_seed()
    try:
        random.seed(seed)
        np.random.seed(divmod(seed, 1 << 32))
        yield
    finally:
        random.setstate(of_python)
        np.random.set_state(of_numpy)


def set_global_seeds(seed: int) -> None:
    """Seed the generators on the CPU with a number below 2^32."""
    random.seed(seed)
    np.random.seed(seed)
    # `torch.manual_seed` also visits all devices, which takes half a millisecond.
    torch.default_generator.manual_seed(seed)
