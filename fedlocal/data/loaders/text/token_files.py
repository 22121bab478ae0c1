"""Read token streams from .bin and .npy files, or by tokenizing a text file."""

import logging
from collections.abc import Sequence
from errno import ENOMEM
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from fedlocal.data.loaders.text.stored_vocabulary import Vocabulary, is_vocabulary, read_vocabulary
from fedlocal.data.windows.token_stream import Tokens, TokenStream, mapped_stream
from fedlocal.utils.memory import free_memory
from fedlocal.utils.reading import FileRefused, parsing, read_bytes, read_text

log = logging.getLogger(__name__)

NUMBERS = (".bin", ".npy")
# First int32 of the files of llm.c, whose header has 1024 bytes, and the type of their tokens.
_HEADERS = {20240520: "<u2", 20240801: "<u4"}
# Bytes that a character takes while it is cut into tokens: here, and by the package tokenizers.
_OWN_BYTES, _TOKENIZER_BYTES = 16, 250


def read_streams(
    paths: Sequence[Path], tokenizer: str | None, most: int | None
) -> tuple[list[TokenStream], int | None, Vocabulary]:
    """Return the tokens [n] of each file, and the vocabulary's size and content if they are known.

    Files of numbers are mapped and not read.

    Args:
        paths: The files.
        tokenizer: See `fedlocal.data.tokens`.
        most: Number of tokens that are taken from the start of each file; None for all.

    Raises:
        ImportError: The tokenizer needs a package that is missing.
        ValueError: A file cannot be read, or the tokenizer cannot be loaded.
    """
    texts = [path for path in paths if path.suffix not in NUMBERS]
    if tokenizer == "bytes":
        cut, size = [np.frombuffer(read_bytes(path), np.uint8) for path in texts], 256
        known = Vocabulary.of_tokenizer(tokenizer, {})
    elif tokenizer is not None and is_vocabulary(tokenizer):
        cut, size, known = _by_characters(texts, most, Path(tokenizer))
    elif tokenizer not in (None, "characters"):
        cut, size, known = _by_tokenizer(texts, tokenizer)
    elif 0 < len(texts) < len(paths):
        raise ValueError(
            f"{texts[0]} is text and another file has numbers; name the dataset.tokenizer that"
            " produced these token ids, or give all files in one form"
        )
    else:
        cut, size, known = _by_characters(texts, most) if texts else ([], None, Vocabulary())
    of_text = {path: TokenStream(tokens[:most]) for path, tokens in zip(texts, cut, strict=True)}
    streams = [of_text[path] if path in of_text else _mapped(path, most) for path in paths]
    return streams, size, known


def _mapped(path: Path, most: int | None) -> TokenStream:
    map_file = partial(_binary, path, most) if path.suffix == ".bin" else partial(_npy, path)
    return mapped_stream(path, most, map_file)


def _npy(path: Path) -> np.memmap[Any, Any]:
    with parsing(path, "a .npy of tokens", "write it with numpy.save"):
        stream = np.lib.format.open_memmap(path, mode="r")
    if stream.ndim != 1 or stream.dtype.kind not in "iu":
        raise FileRefused(
            f"{path} has {stream.dtype} {list(stream.shape)}; tokens are one row of integers [n]"
        )
    return stream


def _binary(path: Path, most: int | None) -> np.memmap[Any, Any]:
    with parsing(path, "tokens of uint16", "write it with tokens.astype('uint16').tofile(PATH)"):
        start = np.fromfile(path, "<u2", 4096)
        if len(start) >= 512 and (kind := _HEADERS.get(int(start[:2].view("<i4")[0]))):
            _check_length(path, np.dtype(kind), announced=int(start[4:6].view("<u4")[0]))
            return _map_start(path, np.dtype(kind), 1024, most)
        stream = _map_start(path, np.dtype("<u2"), 0, most)
    # The upper halves of wider numbers are small, as vocabularies have less than 2^18 tokens.
    if len(start) >= 64 and start[1::2].max() < 4 and start[::2].max() >= 16:
        raise FileRefused(
            f"{path}: every second uint16 value is near 0, as if its tokens had 32 or 64 bits;"
            " write them with numpy.save to a .npy, which records their dtype"
        )
    return stream


def _check_length(path: Path, dtype: np.dtype[Any], announced: int) -> None:
    """Warn if a file of llm.c has another number of tokens than its header announces."""
    count = (path.stat().st_size - 1024) // dtype.itemsize
    if announced and count != announced:
        log.warning(
            "%s has %s tokens, and its header announces %s; it may be incomplete, or several files"
            " joined, whose headers are read as tokens",
            *(path, f"{count:,}", f"{announced:,}"),
        )


def _map_start(
    path: Path, dtype: np.dtype[Any], offset: int, most: int | None
) -> np.memmap[Any, Any]:
    """Map no more than the first `most` tokens, since `ulimit -v` counts all that is mapped."""
    count, rest = divmod(path.stat().st_size - offset, dtype.itemsize)
    if rest:
        raise ValueError(f"its size is no multiple of {dtype.itemsize} bytes")
    try:
        return np.memmap(path, dtype, "r", offset, (min(count, most or count),))
    except OSError as error:
        if error.errno != ENOMEM:
            raise
        raise FileRefused(
            f"{path}: mapping {min(count, most or count):,} tokens needs more address space than"
            " this process has; raise `ulimit -v`, or read only the start of the file with"
            " dataset.max_tokens"
        ) from error


def _text(path: Path, bytes_each: int, most: int | None = None) -> str:
    """Return a whole text, if there is enough memory to tokenize its first `most` characters."""
    text = read_text(path, zeros_are_text=True)
    count = min(len(text), most or len(text))
    if (needed := bytes_each * count) > (free := free_memory()):
        raise FileRefused(
            f"{path}: tokenizing {count:,} characters takes {needed / 1e9:.3g} GB, and"
            f" {free / 1e9:.3g} GB are free; give a .bin or .npy of its tokens"
        )
    return text


def _by_characters(
    paths: Sequence[Path], most: int | None, stored: Path | None = None
) -> tuple[list[Tokens], int, Vocabulary]:
    """Encode the first `most` characters of each text.

    They are numbered as in a run's `stored` vocabulary, or by code point over the whole texts.
    """
    texts = [_text(path, _OWN_BYTES, most) for path in paths]
    if stored is None:
        alphabet = "".join(sorted(set[str]().union(*texts)))
    else:
        alphabet = read_vocabulary(stored, "characters").characters
        for path, text in zip(paths, texts, strict=True):
            if unknown := "".join(sorted({*text[:most]} - {*alphabet})):
                raise FileRefused(
                    f"{path} has characters that {stored} lacks: {unknown[:20]!r}; remove them, or"
                    " train both runs with dataset.tokenizer=bytes"
                )
    index = np.zeros(0x110000, np.min_scalar_type(len(alphabet)))
    index[[*map(ord, alphabet)]] = np.arange(len(alphabet))
    points = (np.frombuffer(text[:most].encode("utf-32-le"), "<u4") for text in texts)
    return [index[each] for each in points], len(alphabet), Vocabulary(characters=alphabet)


def _by_tokenizer(paths: Sequence[Path], name: str) -> tuple[list[Tokens], int, Vocabulary]:
    tokenizer = _tokenizer(name)
    cut = (
        tokenizer.encode(_text(path, _TOKENIZER_BYTES), add_special_tokens=False) for path in paths
    )
    streams: list[Tokens] = [np.array(one.ids, np.int32) for one in cut]
    indices = tokenizer.get_vocab()
    return streams, max(indices.values()) + 1, Vocabulary.of_tokenizer(name, indices)


def _tokenizer(name: str) -> Any:
    try:
        from tokenizers import Tokenizer  # pyright: ignore[reportMissingImports]
    except ImportError as error:
        raise ImportError(
            f"dataset.tokenizer={name} needs a package: uv pip install 'fedlocal[language]';"
            " characters and bytes need none"
        ) from error
    local = Path(name).expanduser()
    local = local / "tokenizer.json" if local.is_dir() else local
    advice = (
        "give characters, bytes, a tokenizer.json, or a name on Hugging Face if the Hub is"
        " reachable"
    )
    with parsing(Path(name), "a tokenizer", advice):
        if local.suffix == ".json":
            return _for_whole_texts(Tokenizer.from_str(read_text(local)))
        return _for_whole_texts(Tokenizer.from_pretrained(name))


def _for_whole_texts(tokenizer: Any) -> Any:
    """Return an encoder without the truncation and padding that the tokenizer file may set."""
    if hasattr(tokenizer, "compile"):
        # From version 1.0 of the package on.
        tokenizer.truncation = tokenizer.padding = None
        return tokenizer.compile()
    tokenizer.no_truncation()
    tokenizer.no_padding()
    return tokenizer
