"""Keep Flower's behavior where the target of a patch is gone. This module has light imports."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def skip_patch_if_target_is_gone(purpose: str) -> Iterator[None]:
    """Print a notice and continue if a block that imports and applies a patch misses a name.

    The patch must look up all its targets before it replaces the first one.
    """
    try:
        yield
    except (ImportError, AttributeError) as error:
        notice = f"this version of Flower runs without fedlocal's patch for {purpose}: {error}"
        print(notice, file=sys.stderr, flush=True)
