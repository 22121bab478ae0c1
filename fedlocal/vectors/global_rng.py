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


def set_global_seeds(seed: int) -> None:
    """Seed the generators on the CPU with a number below 2^32."""
    random.seed(seed)
    np.random.seed(seed)
    # `torch.manual_seed` also visits all devices, which takes half a millisecond.
    torch.default_generator.manual_seed(seed)
