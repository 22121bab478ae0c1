"""Derive the draws of CPU kernels from the state of a CUDA generator."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch


def draw_seed(generator: torch.Generator | None = None) -> int:
    """Advance a CUDA generator, and return a seed that depends only on its state."""
    generator = generator or torch.cuda.default_generators[0]
    if generator.device.type != "cuda":
        raise RuntimeError("Expected a 'cuda' device type for generator but found 'cpu'")
    # Torch requires a multiple of 4.
    generator.set_offset(generator.get_offset() + 4)
    return hash((generator.initial_seed(), generator.get_offset())) % 2**31


@contextmanager
def use_seed(seed: int) -> Iterator[None]:
    """Seed the CPU's generator, and restore its state afterwards."""
    state = torch.get_rng_state()
    torch.default_generator.manual_seed(seed)
    try:
        yield
    finally:
        torch.set_rng_state(state)
