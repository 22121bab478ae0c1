"""LEAF's Shakespeare as Flower Datasets publishes it, with each role as a natural client.

The repository flwrlabs/shakespeare has one split, with the columns character_id (a role in a play),
x (80 characters) and y (the next one). Each window of a role starts one character after the last.

    Caldas et al. LEAF: A Benchmark for Federated Settings. 2018. https://arxiv.org/abs/1812.01097
"""

from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray

from fedlocal.data.dataset import Dataset
from fedlocal.data.loaders.flwrlabs import UnsplitTable, load_flwrlabs_table
from fedlocal.data.loaders.leaf import SHAKESPEARE_ALPHABET
from fedlocal.data.loaders.text.stored_vocabulary import Vocabulary
from fedlocal.data.stratified_split import check_test_fraction
from fedlocal.data.windows.lazy_windows import (
    create_lazy_next_token_examples,
    select_rows_keeping_lazy,
)
from fedlocal.data.windows.token_stream import TokenStream
from fedlocal.data.windows.window_source import TokenSpan, WindowSource
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.reading import wrap_parse_errors

_WINDOW_LENGTH = 80
# Number of windows that a pass handles at a time.
_WINDOWS_PER_BLOCK = 1 << 14
# Share of the windows that need not continue the one before, as where a passage is left out.
_MAX_BREAK_FRACTION = 0.1


def shakespeare(
    path: str | Path | None = None,
    download: bool = False,
    revision: str | None = None,
    test_fraction: float = 0.2,
) -> Dataset:
    """Load flwrlabs/shakespeare: 4.2 million windows of text, each with the next character.

    Each speaking role of a play is a client, and the end of its text is held out for testing. The
    first 80 held-out windows are dropped, so that no character of a test window or its target is
    part of a training example. A role that is too short to leave a test window is used for training
    only.

    Args:
        path: A local copy: shakespeare.csv or its folder, Parquet files, or the output of
            `save_to_disk`. None reads the cache of the package `datasets`.
        download: Whether the data may be downloaded from the Hugging Face Hub into that cache.
        revision: A branch, tag or commit of the repository; None for the latest version.
        test_fraction: Fraction of each role's windows to hold out, rounded up; 0 for none.

    Returns:
        int64 inputs [n, 80], which take one byte per character until a batch is read. Tokens and
        classes are numbered as by `leaf`. Client ids follow the sorted names of the roles.

    Raises:
        OSError: There is no copy, and the data may not or cannot be downloaded.
        ValueError: A copy with other columns or shuffled rows, or a setting out of range.
    """
    check_test_fraction(test_fraction)
    split = load_flwrlabs_table("shakespeare", ("character_id", "x", "y"), path, revision, download)
    names, role_ids = split.read_client_ids("character_id")
    with wrap_parse_errors(Path(split.source), "LEAF's Shakespeare", "give an unchanged copy"):
        # A source of windows ends with one more token, which no input contains.
        text = _read_ascii_column(split, "x", _WINDOW_LENGTH, num_trailing_zeros=1)
        targets = _read_ascii_column(split, "y", 1)
    order = np.argsort(role_ids, kind="stable")
    _check_windows_are_consecutive(
        split.source, text[:-1].reshape(-1, _WINDOW_LENGTH), targets, role_ids, order
    )
    train, test = _split_train_test(role_ids, order, test_fraction)
    alphabet = _tokenize_in_place(text[:-1], targets)
    span = TokenSpan(split.source, TokenStream(text), 0, len(text))
    x = create_lazy_next_token_examples(WindowSource((span,), _WINDOW_LENGTH))[0]
    y = torch.from_numpy(targets).long()
    return Dataset(
        "shakespeare",
        select_rows_keeping_lazy(x, train),
        y[train],
        select_rows_keeping_lazy(x, test),
        y[test],
        len(alphabet),
        client_ids=role_ids[train],
        num_tokens=len(alphabet),
        test_client_ids=role_ids[test],
        client_names=names,
        learnt=() if alphabet == SHAKESPEARE_ALPHABET else ("the characters of the texts",),
        set_aside=("test",),
        vocabulary=Vocabulary(characters=alphabet),
    )


def _read_ascii_column(
    split: UnsplitTable, column: str, string_length: int, num_trailing_zeros: int = 0
) -> NDArray[np.uint8]:
    """Concatenate a table column of fixed-length strings into one flat array of ASCII codes.

    The array ends with `num_trailing_zeros` extra zeros.

    Raises:
        ValueError: A string is not ASCII, or does not have exactly `string_length` characters.
    """
    texts = split.table[column]
    joined = np.zeros(len(texts) * string_length + num_trailing_zeros, np.uint8)
    for first in range(0, len(texts), _WINDOWS_PER_BLOCK):
        block = texts.slice(first, _WINDOWS_PER_BLOCK).cast("large_string").combine_chunks()
        _, offsets, data = block.buffers()
        ends = np.frombuffer(offsets, np.int64)[block.offset :][: len(block) + 1]
        codes = np.frombuffer(data, np.uint8)[ends[0] : ends[-1]]
        wrong = np.flatnonzero(np.diff(ends) != string_length)
        if not len(wrong):
            wrong = np.flatnonzero(codes > 127) // string_length
        if len(wrong):
            row = first + int(wrong[0])
            raise ValueError(
                f"{column} in row {row} is {texts[row].as_py()!r}, not ASCII of length"
                f" {string_length}"
            )
        joined[first * string_length :][: len(codes)] = codes
    return joined


def _check_windows_are_consecutive(
    source: str,
    x: NDArray[np.uint8],
    y: NDArray[np.uint8],
    speaker_ids: IntArray,
    speaker_order: IntArray,
) -> None:
    """Raise ValueError if the sliding windows over each speaker's text are not in text order.

    Holding out the end of a speaker's text requires each window to start one character after the
    previous one. Up to 10% of the windows may break this rule.

    Args:
        source: Name of the data, for the error message.
        x: The characters of each window, [n, 80].
        y: The character that follows each window, [n].
        speaker_ids: The speaker of each window, [n].
        speaker_order: The stable argsort of `speaker_ids`.
    """
    is_same_role = speaker_ids[speaker_order[:-1]] == speaker_ids[speaker_order[1:]]
    before = speaker_order[:-1][is_same_role]
    after = speaker_order[1:][is_same_role]
    breaks = 0
    for first in range(0, len(before), _WINDOWS_PER_BLOCK):
        previous_rows = before[first : first + _WINDOWS_PER_BLOCK]
        next_rows = after[first : first + _WINDOWS_PER_BLOCK]
        breaks += int(
            (np.column_stack([x[previous_rows, 1:], y[previous_rows]]) != x[next_rows]).any(1).sum()
        )
    if breaks > _MAX_BREAK_FRACTION * len(before):
        raise ValueError(
            f"{source}: {breaks} of {len(x)} windows do not continue the previous window of their"
            " role, so the end of a role cannot be held out; give a copy that is neither shuffled"
            " nor subsampled, and use dataset.limit for fewer examples"
        )


def _split_train_test(
    speaker_ids: IntArray, speaker_order: IntArray, test_fraction: float
) -> tuple[IntArray, IntArray]:
    """Return training and test window indices, holding out the end of each speaker's text.

    Held-out windows that overlap a training window are dropped. `speaker_ids` gives the speaker of
    each window, and `speaker_order` is the stable argsort of `speaker_ids`.
    """
    sizes = np.bincount(speaker_ids)
    cuts = np.maximum(sizes - np.ceil(test_fraction * sizes).astype(np.int64), 1)
    cuts = np.repeat(np.where(cuts + _WINDOW_LENGTH < sizes, cuts, sizes), sizes)
    positions = np.arange(len(speaker_order)) - np.repeat(np.cumsum(sizes) - sizes, sizes)
    # The window i and its target are the characters i..i + 80.
    return speaker_order[positions < cuts], speaker_order[positions >= cuts + _WINDOW_LENGTH]


def _tokenize_in_place(*texts: NDArray[np.uint8]) -> str:
    """Replace ASCII codes by token ids in place, and return the alphabet.

    A token id is an index into the alphabet. The alphabet is that of the LEAF benchmark if it
    covers the texts, and otherwise consists of the characters that occur.
    """
    step = _WINDOWS_PER_BLOCK * _WINDOW_LENGTH
    blocks = [text[first : first + step] for text in texts for first in range(0, len(text), step)]
    counts = np.sum([np.bincount(block, minlength=128) for block in blocks], axis=0)
    characters = "".join(map(chr, np.flatnonzero(counts)))
    alphabet = SHAKESPEARE_ALPHABET if {*characters} <= {*SHAKESPEARE_ALPHABET} else characters
    tokens = np.zeros(128, np.uint8)
    tokens[[*map(ord, alphabet)]] = np.arange(len(alphabet))
    for block in blocks:
        block[:] = tokens.take(block)
    return alphabet
