"""Read token streams from .bin and .npy files, or by tokenizing a text file."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fedlocal.data.loaders.text.binary_tokens import TOKEN_FILE_SUFFIXES, memmap_tokens
from fedlocal.data.loaders.text.corpus import read_json_corpus, warn_if_not_plain_text
from fedlocal.data.loaders.text.coverage import warn_of_unknown_tokens
from fedlocal.data.loaders.text.stored_vocabulary import (
    Vocabulary,
    is_vocabulary_file,
    read_vocabulary,
)
from fedlocal.data.windows.token_stream import Tokens, TokenStream
from fedlocal.utils.memory import read_available_memory
from fedlocal.utils.reading import (
    FileRefused,
    read_decompressed_bytes,
    read_text,
    wrap_parse_errors,
)

# Memory per character during tokenization: by this module, and by the package `tokenizers`.
_BUILTIN_BYTES_PER_CHARACTER = 16
_TOKENIZER_BYTES_PER_CHARACTER = 250


def read_token_streams(
    paths: Sequence[Path], tokenizer: str | None, most: int | None, token_dtype: str | None
) -> tuple[list[TokenStream], int | None, Vocabulary]:
    """Return each file's token stream, the vocabulary size (None if unknown) and the vocabulary.

    .bin and .npy files are memory-mapped instead of being loaded. A JSON file stands for the text
    fields of its records.

    Args:
        paths: The files.
        tokenizer: How text files are tokenized: "characters" (also for None), "bytes", a Hugging
            Face tokenizer's name or path, or the vocabulary.json of another run.
        most: Number of tokens that are taken from the start of each file; None for all.
        token_dtype: dtype of the .bin files without a header; None assumes uint16.

    Raises:
        ImportError: The tokenizer needs a package that is missing.
        ValueError: A file cannot be read, or the tokenizer cannot be loaded.
    """
    text_paths = [path for path in paths if path.suffix not in TOKEN_FILE_SUFFIXES]
    if tokenizer == "bytes":
        token_arrays = [np.frombuffer(_read_corpus_bytes(path), np.uint8) for path in text_paths]
        size = 256
        vocabulary = Vocabulary.from_tokenizer(tokenizer, {})
    elif tokenizer is not None and is_vocabulary_file(tokenizer):
        token_arrays, size, vocabulary = _encode_characters(text_paths, most, Path(tokenizer))
    elif tokenizer not in (None, "characters"):
        token_arrays, size, vocabulary = _encode_with_tokenizer(text_paths, tokenizer)
    elif 0 < len(text_paths) < len(paths):
        raise ValueError(
            f"{text_paths[0]} is text and another file has numbers; name the dataset.tokenizer that"
            " produced these token ids, or give all files in one form"
        )
    elif text_paths:
        token_arrays, size, vocabulary = _encode_characters(text_paths, most)
    else:
        token_arrays = []
        size = None
        vocabulary = Vocabulary()
    text_streams = {
        path: TokenStream(tokens[:most])
        for path, tokens in zip(text_paths, token_arrays, strict=True)
    }
    streams = [
        text_streams[path] if path in text_streams else memmap_tokens(path, most, token_dtype)
        for path in paths
    ]
    return streams, size, vocabulary


def _read_corpus_bytes(path: Path) -> bytes:
    """Read a corpus file as bytes, for byte-level tokenization.

    If the file holds JSON records, only their text fields are returned, joined and as UTF-8.
    """
    if (text := read_json_corpus(path)) is not None:
        return text.encode()
    content = read_decompressed_bytes(path)
    warn_if_not_plain_text(path, content)
    return content


def _read_corpus_text(
    path: Path, bytes_per_character: int, max_characters: int | None = None
) -> str:
    """Read a whole text; raise FileRefused if tokenizing it would exceed the free memory.

    Args:
        path: The file.
        bytes_per_character: Memory that tokenization needs per character.
        max_characters: Number of characters that will be tokenized; None for all.
    """
    if (text := read_json_corpus(path)) is None:
        text = read_text(path)
        warn_if_not_plain_text(path, text)
    count = min(len(text), max_characters or len(text))
    needed = bytes_per_character * count
    free = read_available_memory()
    if needed > free:
        raise FileRefused(
            f"{path}: tokenizing {count:,} characters takes {needed / 1e9:.3g} GB, and"
            f" {free / 1e9:.3g} GB are free; give a .bin or .npy of its tokens"
        )
    return text


def _encode_characters(
    paths: Sequence[Path], max_tokens: int | None, vocabulary_path: Path | None = None
) -> tuple[list[Tokens], int, Vocabulary]:
    """Tokenize text files with one token per character.

    Args:
        paths: The files.
        max_tokens: Number of characters to encode from the start of each file; None for all.
        vocabulary_path: Another run's vocabulary.json, which fixes the token ids. None numbers
            all characters of the whole files in code point order.

    Returns:
        The tokens of each file, the vocabulary size, and the vocabulary.
    """
    texts = [_read_corpus_text(path, _BUILTIN_BYTES_PER_CHARACTER, max_tokens) for path in paths]
    if vocabulary_path is None:
        alphabet = "".join(sorted(set[str]().union(*texts)))
    else:
        alphabet = read_vocabulary(vocabulary_path, "characters").characters
        for path, text in zip(paths, texts, strict=True):
            if unknown := "".join(sorted({*text[:max_tokens]} - {*alphabet})):
                raise FileRefused(
                    f"{path} has characters that {vocabulary_path} lacks: {unknown[:20]!r};"
                    " remove them, or train both runs with dataset.tokenizer=bytes"
                )
    index = np.zeros(0x110000, np.min_scalar_type(len(alphabet)))
    index[[*map(ord, alphabet)]] = np.arange(len(alphabet))
    points = (np.frombuffer(text[:max_tokens].encode("utf-32-le"), "<u4") for text in texts)
    return [index[each] for each in points], len(alphabet), Vocabulary(characters=alphabet)


def _encode_with_tokenizer(
    paths: Sequence[Path], tokenizer_name: str
) -> tuple[list[Tokens], int, Vocabulary]:
    """Tokenize text files with the Hugging Face tokenizer whose name or path is `tokenizer_name`.

    Returns:
        The tokens of each file, the vocabulary size, and a record of the tokenizer.
    """
    tokenizer = _load_tokenizer(tokenizer_name)
    texts = (_read_corpus_text(path, _TOKENIZER_BYTES_PER_CHARACTER) for path in paths)
    encodings = (tokenizer.encode(text, add_special_tokens=False) for text in texts)
    streams: list[Tokens] = [np.array(one.ids, np.int32) for one in encodings]
    indices = tokenizer.get_vocab()
    if (unknown := _find_unknown_token(tokenizer, indices)) is not None:
        parts = {str(path): stream for path, stream in zip(paths, streams, strict=True)}
        warn_of_unknown_tokens(
            tokenizer_name, parts, unknown, "choose another dataset.tokenizer, or bytes"
        )
    return streams, max(indices.values()) + 1, Vocabulary.from_tokenizer(tokenizer_name, indices)


def _find_unknown_token(tokenizer: Any, id_by_token: Mapping[str, int]) -> int | None:
    """Return the id of a tokenizer's out-of-vocabulary token; None if it has none.

    `id_by_token` maps each token to its id. "<unk>" and "[UNK]" are looked up too, since a Unigram
    model does not expose its unknown token.
    """
    stated = getattr(getattr(tokenizer, "model", None), "unk_token", None) or "<unk>"
    return next(
        (id_by_token[name] for name in (stated, "<unk>", "[UNK]") if name in id_by_token), None
    )


def _load_tokenizer(name: str) -> Any:
    """Load a `tokenizers.Tokenizer` from a tokenizer.json, its folder, or the Hub."""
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
    with wrap_parse_errors(Path(name), "a tokenizer", advice):
        if local.suffix == ".json":
            return _disable_truncation_and_padding(Tokenizer.from_str(read_text(local)))
        return _disable_truncation_and_padding(Tokenizer.from_pretrained(name))


def _disable_truncation_and_padding(tokenizer: Any) -> Any:
    """Return an encoder without the truncation and padding that the tokenizer file may set."""
    if hasattr(tokenizer, "compile"):
        # From version 1.0 of the package on.
        tokenizer.truncation = tokenizer.padding = None
        return tokenizer.compile()
    tokenizer.no_truncation()
    tokenizer.no_padding()
    return tokenizer
