"""Rows of client states that are offloaded to disk, as memory-mapped temporary files."""

from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from itertools import chain
from math import prod
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import IO

import torch
from torch import Tensor

from fedlocal.vectors.trees import Tree, tree_map


def concatenate_on_disk(chunks: Iterator[Tree], num_rows: int, folder: Path) -> Tree:
    """Concatenate chunks of client states into tensors that are memory-mapped from temporary files.

    Each of `chunks` is a tree of tensors [n, ...], and `num_rows` is their total number of rows.

    A file lives as long as its tensor. The files are unlinked before this returns, so a killed
    process leaves nothing behind. They are filled by write() and not through the mapping, so that a
    full disk raises OSError and not a bus error.
    """

    def map_file(t: Tensor, file: IO[bytes]) -> Tensor:
        shape = num_rows, *t.shape[1:]
        if t.numel() == 0:
            return torch.empty(shape, dtype=t.dtype)
        file.flush()
        return torch.from_file(file.name, size=prod(shape), dtype=t.dtype).view(shape)

    first = next(chunks)
    with ExitStack() as stack:
        new_file = partial(NamedTemporaryFile, dir=folder, prefix="fedlocal-")
        files = tree_map(lambda _: stack.enter_context(new_file()), first)
        for part in chain([first], chunks):
            tree_map(lambda t, file: t.detach().cpu().numpy().tofile(file), part, files)
        return tree_map(map_file, first, files)
