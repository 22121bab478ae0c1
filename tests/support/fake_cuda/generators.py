"""The random number generators of the devices."""

from contextlib import contextmanager

import torch

from tests.support.fake_cuda.state import NAME, get_index

# The state of each device's default generator; the program's generators, by their ids.
drawn, own_generators = {}, {}


@contextmanager
def use_generator(index):
    """Let the host's generator be that of the device."""
    before = torch.get_rng_state()
    torch.set_rng_state(get_rng_state(index))
    try:
        yield
    finally:
        drawn[index] = torch.get_rng_state()
        torch.set_rng_state(before)


def get_rng_state(device=None):
    index = get_index(device)
    return drawn.setdefault(index, torch.Generator().manual_seed(1 + index).get_state()).clone()


class _AnyGenerator(type):
    def __instancecheck__(cls, instance):
        return isinstance(instance, torch._C.Generator)


class Generator(metaclass=_AnyGenerator):
    """`torch.Generator`, also for this device, where torch has none that is written in Python."""

    def __new__(cls, device="cpu"):
        if torch.device(device).type != NAME:
            return torch._C.Generator(device)
        made = torch._C.Generator()
        return own_generators.setdefault(id(made), made)
