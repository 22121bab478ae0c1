"""Next-token prediction: windows of a stream of tokens, with a target at every position.

A window's targets are its inputs one place later, and the next window begins where these inputs
end. So no token is a target twice. No window reaches into another file or into the test part.
"""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.dataset import Dataset
from fedlocal.data.files import existing_file
from fedlocal.data.lazy_windows import lazy_examples
from fedlocal.data.stratified_split import check_test_fraction
from fedlocal.data.token_files import NUMBERS, read_streams
from fedlocal.data.window_source import Span, WindowSource
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.checks import check_whole
from fedlocal.utils.memory import free_memory

_CONTENT = "a .bin or .npy of tokens, or a text,"
# Files of a folder that are no clients, by their names up to the first dot.
_NOT_TRAINED = ("val", "valid", "validation", "test")
# A larger number is no token of a file that names no vocabulary.
_MOST_TOKENS = 1 << 21
# Bytes that a run takes for each window: its owner, and its place in the partition.
_WINDOW_BYTES = 32


def tokens(
    path: str | Path,
    context: int = 64,
    test: str | Path | None = None,
    test_fraction: float = 0.1,
    tokenizer: str | None = None,
    vocabulary: int | None = None,
    max_tokens: float | None = None,
    num_clients: int | None = None,
    test_windows: int | None = 256,
    reading: int = 2,
) -> Dataset:
    """Read tokens as windows for a language model; files of numbers stay on the disk.

    A .bin or .npy is memory-mapped, and must not be overwritten while the dataset is in use.

    Args:
        path: A .bin of uint16 as nanoGPT or llm.c write it, a .npy of integers [n], or a text in
            UTF-8, plain or gzipped. In a folder each .bin and .npy is a client, or else each .txt
            and .txt.gz, except those called val, valid, validation and test.
        context: Tokens of a window.
        test: File to test on; None takes `val` with the ending of `path` beside it, if it exists.
        test_fraction: Without a file to test on, the share at the end of each file; 0 for none.
        tokenizer: What makes tokens of a text: "characters", also for None, "bytes", a name on
            Hugging Face, or a tokenizer.json or its folder. It adds no special tokens.
        vocabulary: Number of different tokens; None takes that of the tokenizer, or the largest
            token of the windows plus 1.
        max_tokens: Whole number of tokens, such as 1e8, that are taken from the start of each file;
            None for all.
        num_clients: Consecutive parts of a single file, which are its natural clients; None for 8.
        test_windows: Largest number of test windows, which are evenly spaced; None for all.

    Returns:
        Inputs and targets, int64 [n, context], which share their memory. Indexing reads the
        windows that it selects; an operation on all of them loads them, at 8 bytes a token.

    Raises:
        FileNotFoundError: No file at `path` or `test`.
        ImportError: The tokenizer needs the package tokenizers.
        ValueError: A token outside the vocabulary, a context longer than a file, more windows than
            the memory holds, a file that cannot be read, a setting out of range.
    """
    check_whole("dataset.context", context, 1)
    check_test_fraction(test_fraction)
    is_whole = isinstance(max_tokens, float) and max_tokens.is_integer()
    most: Any = int(max_tokens or 0) if is_whole else max_tokens
    sizes = {"vocabulary": vocabulary, "max_tokens": most, "test_windows": test_windows}
    for key, value in sizes.items():
        if value is not None:
            check_whole(f"dataset.{key}", value, 2)
    files, tested = _files(Path(path).expanduser(), test)
    streams, size = read_streams([*files, *tested], tokenizer, most)
    spans = [
        Span(str(file), stream, 0, len(stream.tokens))
        for file, stream in zip([*files, *tested], streams, strict=True)
    ]
    starts, ends = spans[: len(files)], spans[len(files) :]
    _check_memory(path, starts, context)
    if not tested and test_fraction:
        starts, ends = _ends_apart(starts, test_fraction)
    train, tests = (_windows(each, context, vocabulary or size) for each in (starts, ends))
    every = range(context + 1)
    count = vocabulary or size or 1 + max(one.extremes(every)[1] for one in (train, tests) if one)
    several = len(files) > 1
    test_rows = np.arange(len(tests))[evenly_spaced(len(tests), test_windows)]
    is_known = tokenizer not in (None, "characters") or (vocabulary and size is None)
    return Dataset(
        "tokens",
        *lazy_examples(train),
        *(lazy_examples(tests) if tests and test_windows is None else _read(tests, test_rows)),
        num_classes=count,
        num_tokens=count,
        client_ids=np.repeat(np.arange(len(files)), train.counts)
        if several
        else _parts(len(train), num_clients, path),
        test_client_ids=tests.spans_of(test_rows) if several and tests and not tested else None,
        client_names=[file.name for file in files] if several else None,
        learnt=() if is_known else ("the vocabulary of the texts",),
        set_aside=() if tested else ("test",),
    )


def _files(path: Path, test: str | Path | None) -> tuple[list[Path], list[Path]]:
    """Return the files to train on, and the one to test on if there is any."""
    files = [existing_file(one, "tokens", _CONTENT) for one in _listed(path)]
    if test is None:
        ending = "".join(files[0].suffixes[-2 if files[0].suffix == ".gz" else -1 :])
        test = files[0].with_name(f"val{ending}")
        if not test.exists() or test == files[0]:
            return files, []
    tested = existing_file(test, "tokens", _CONTENT)
    if not (files := [file for file in files if not file.samefile(tested)]):
        raise ValueError(
            f"{test} is the file to test on and the one to train on; give another dataset.test"
        )
    return files, [tested]


def _listed(path: Path) -> list[Path]:
    if not path.is_dir():
        return [path]
    every = [one for one in sorted(path.iterdir()) if one.name.partition(".")[0]]
    for endings in (NUMBERS, (".txt", ".txt.gz")):
        found = [one for one in every if one.name.endswith(endings)]
        if found := [one for one in found if one.name.partition(".")[0] not in _NOT_TRAINED]:
            return found
    raise FileNotFoundError(f"dataset tokens: {path} has no .bin, .npy or .txt to train on")


def _check_memory(path: str | Path, spans: Sequence[Span], context: int) -> None:
    """Refuse more windows than the free memory can keep track of."""
    count = sum(len(span.tokens) // context for span in spans)
    if count * _WINDOW_BYTES > (free := free_memory()):
        fitting = free // 2 // _WINDOW_BYTES * context // len(spans)
        raise ValueError(
            f"{path}: the indices of {count:,} windows take {count * _WINDOW_BYTES / 1e9:.3g} GB,"
            f" and {free / 1e9:.3g} GB are free; give a larger dataset.context, or take the start"
            f" of each file: dataset.max_tokens={fitting}"
        )


def _ends_apart(spans: Sequence[Span], fraction: float) -> tuple[list[Span], list[Span]]:
    """Return the start and the end of each whole stream."""
    starts, ends = [], []
    for name, stream, _, stop in spans:
        cut = stop - math.ceil(fraction * stop)
        starts.append(Span(f"the training part of {name}", stream, 0, cut))
        tested = f"the test part of {name} (dataset.test_fraction={fraction})"
        ends.append(Span(tested, stream, cut, stop))
    return starts, ends


def _windows(spans: Sequence[Span], context: int, size: int | None) -> WindowSource:
    for span in spans:
        _check(span, context, size)
    return WindowSource(tuple(spans), context)


def _read(source: WindowSource, rows: IntArray) -> tuple[Tensor, Tensor]:
    """Return the inputs and the targets of some windows as ordinary tensors."""
    windows = torch.from_numpy(source.read(rows, range(source.context + 1)))
    return windows[:, :-1], windows[:, 1:]


def evenly_spaced(count: int, most: int | None) -> slice | list[int]:
    """Return the places of at most so many of some windows, the same in every run."""
    return (
        slice(None) if most is None or count <= most else [i * count // most for i in range(most)]
    )


def _check(span: Span, context: int, size: int | None) -> None:
    name, stream = span.name, span.tokens
    if len(stream) <= context:
        raise ValueError(
            f"{name} has {len(stream)} tokens, and dataset.context={context} needs {context + 1};"
            " give a smaller context, or more text"
        )
    low, high = span.stream.extremes(span.start, span.stop)
    if low < 0:
        raise ValueError(f"{name} has the token {low} at {span.find(low)}; tokens count from 0")
    if high >= (size or _MOST_TOKENS):
        raise ValueError(
            f"{name} has the token {high} at {span.find(high)}, above the vocabulary of"
            f" {size or f'at most {_MOST_TOKENS}'}; if that is right, give"
            f" dataset.vocabulary={high + 1}"
        )


def _parts(count: int, num_clients: int | None, path: str | Path) -> IntArray:
    """Return the owner of each window: consecutive parts whose sizes differ by at most one."""
    parts = min(8, count) if num_clients is None else num_clients
    check_whole("K", parts, 1)
    if parts > count:
        raise ValueError(
            f"{path} has {count} windows to train on, too few for K={parts} clients; give a smaller"
            " K or dataset.context"
        )
    # Window i belongs to part i * parts // count.
    starts = -(-np.arange(parts + 1) * count // parts)
    return np.repeat(np.arange(parts), np.diff(starts))
