"""Call a user's data function, and read its examples with the transforms that the seed gives."""

import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import wraps
from typing import Any
from zlib import crc32

import numpy as np
import torch

from fedlocal.data.dataset import Dataset
from fedlocal.data.loaders.custom import UnseededDraw
from fedlocal.vectors.global_rng import (
    get_global_states,
    seed_globals,
    select_changed_states,
    set_global_seeds,
    set_global_states,
)

# Each global generator with the module and the name of a function that seeds it.
_SEEDERS = (
    ("python", random, "seed"),
    ("numpy", np.random, "seed"),
    ("torch", torch, "manual_seed"),
    ("torch", torch.random, "manual_seed"),
)


def call_once(call: Callable[[], Any], read: Callable[..., Dataset], seed: int) -> Dataset:
    """Call a data function once under the current global RNG states, and read its examples.

    Args:
        call: The function.
        read: `as_dataset` with its options.
        seed: Fixes the transforms, except for generators that the function seeds itself.
    """
    before = get_global_states()
    with record_seeding() as seeded:
        made = call()
    after = get_global_states()
    used = {*select_changed_states(before)}
    # A seed that `fork_rng` has undone does not count.
    continued = seeded.keys() - (select_changed_states(seeded).keys() - used)
    with seed_globals(seed):
        unused = {name: state for name, state in get_global_states().items() if name not in used}
        # The default seed, like the seed that the call had, reads as a plain script does.
        continued |= used - select_changed_states(before).keys() if seed else used
        # Under the seed itself, transforms might repeat the numbers that the function has drawn.
        set_global_seeds(crc32(b"transforms", seed))
        set_global_states(unused | {name: after[name] for name in continued})
        return read(made)


def _call_as_in_0_6(call: Callable[[], Any], read: Callable[..., Dataset], seed: int) -> Dataset:
    return read(call())


def _call_as_in_0_7(call: Callable[[], Any], read: Callable[..., Dataset], seed: int) -> Dataset:
    with suppress(UnseededDraw):
        return read(call(), is_seeded=False)
    with seed_globals(seed):
        return read(call())


# The call of the data function in each release. Releases before 0.6 did as 0.6.
CALLS = {"0.6": _call_as_in_0_6, "0.7": _call_as_in_0_7}


@contextmanager
def record_seeding() -> Iterator[dict[str, Any]]:
    """Yield a dict that gets the state of each global generator that the block seeds.

    The states alone would not show a seed that equals the one which was set before the block.
    """
    seeded = dict[str, Any]()

    def wrap(generator: str, seed: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(seed)
        def record(*arguments: Any, **keywords: Any) -> Any:
            result = seed(*arguments, **keywords)
            seeded[generator] = get_global_states()[generator]
            return result

        return record

    with ExitStack() as stack:
        for generator, module, name in _SEEDERS:
            stack.callback(setattr, module, name, getattr(module, name))
            setattr(module, name, wrap(generator, getattr(module, name)))
        yield seeded
