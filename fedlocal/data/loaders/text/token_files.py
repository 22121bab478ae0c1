"""Read token streams from .bin and .npy files, or by tokenizing a text or JSON file."""

import re
from collections import defaultdict
from collections.abc import Sequence
from errno import ENOMEM
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from fedlocal.data.files import JSON_SUFFIXES, read_records
from fedlocal.data.loaders.text.vocabulary import warn_of_unknown_tokens
from fedlocal.data.metadata import Vocabulary, is_vocabulary_file, read_vocabulary
from fedlocal.data.tables.columns import format_name_list
from fedlocal.data.tables.files.packing import WIDE_CHARACTERS, WIDE_CHARACTERS_ADVICE
from fedlocal.data.windows.window_source import Tokens, TokenStream, open_mapped_stream
from fedlocal.utils.files.reading import (
    FileRefused,
    read_decompressed_bytes,
    read_text,
    require_regular_file,
    wrap_parse_errors,
)
from fedlocal.utils.machine.memory import read_available_memory
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Memory per character during tokenization: by this module, and by the package `tokenizers`.
_BUILTIN_BYTES_PER_CHARACTER = 16
_TOKENIZER_BYTES_PER_CHARACTER = 250

TOKEN_FILE_SUFFIXES = (".bin", ".npy")
_DTYPES = ("uint8", "uint16", "uint32", "uint64", "int8", "int16", "int32", "int64")
# First four bytes of the files of llm.c, and the dtype of their tokens.
_LLMC_DTYPE_BY_MAGIC = {
    (20240520).to_bytes(4, "little"): "uint16",
    (20240801).to_bytes(4, "little"): "uint32",
}
_LLMC_HEADER_BYTES = 1024
_NPY_MAGIC = b"\x93NUMPY"
# Bytes at the start of a file against which an assumed dtype is checked.
_SAMPLE_BYTES = 1 << 16
# Low and high bytes whose histograms have a smaller total variation distance look like one stream
# of bytes. Uniformly random tokens of GPT-2's vocabulary have 0.23, and real texts have more.
_SAME_DISTRIBUTION_THRESHOLD = 0.2

_TEXT_KEYS = ("text", "content")
_JSON_START_PATTERN = re.compile(rb'(\xef\xbb\xbf)?[\s\[]*\{\s*"[^"\n]*"\s*:')
_BINARY_SIGNATURES = (b"PAR1\x15", b"ARROW1", b"\xff\xff\xff\xff", b"PK\3\4", b"\x93NUMPY")
_TABLE_SUFFIXES = (".csv", ".tsv", ".csv.gz", ".tsv.gz")
_SAMPLE_LENGTH = 1024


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
        text_streams[path] if path in text_streams else _memmap_tokens(path, most, token_dtype)
        for path in paths
    ]
    return streams, size, vocabulary


def _read_corpus_bytes(path: Path) -> bytes:
    """Read a corpus file as bytes, for byte-level tokenization.

    If the file holds JSON records, only their text fields are returned, joined and as UTF-8.
    """
    if (text := _read_json_corpus(path)) is not None:
        return text.encode()
    content = read_decompressed_bytes(path)
    warn_if_not_plain_text(path, content)
    return content


def _read_corpus_text(
    path: Path, bytes_per_character: int, max_characters: int | None = None
) -> str:
    """Read a whole text; refuse it if tokenizing `max_characters` would exceed the free memory."""
    if (text := _read_json_corpus(path)) is None:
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


def _read_json_corpus(path: Path) -> str | None:
    """Join the text field of a JSON or JSON Lines file's records, separated by blank lines.

    The field is "text" or "content", or the records' only key. The choice is logged.

    Returns:
        The corpus. None if the file has no JSON suffix or no text field.

    Raises:
        ValueError: A record is damaged.
    """
    if not path.name.lower().endswith(JSON_SUFFIXES):
        return None
    records = [record for _, record in read_records(path)]
    objects = [record for record in records if isinstance(record, dict)]
    keys = [*dict.fromkeys(key for record in objects for key in record)]
    for key in keys if len(keys) == 1 else _TEXT_KEYS:
        if texts := [record[key] for record in objects if isinstance(record.get(key), str)]:
            others = [one for one in keys if one != key]
            lacking = len(records) - len(texts)
            log.warning(
                "%s: reading the key %s of %s JSON records%s%s",
                path,
                key,
                f"{len(texts):,}",
                f"; keys that are not read: {format_name_list(others)}" * bool(others),
                f"; records without this text are left out: {lacking:,}" * bool(lacking),
            )
            # JSON can hold half of a surrogate pair, which no encoding takes.
            return "\n\n".join(texts).encode(errors="replace").decode()
    return None


def warn_if_not_plain_text(path: Path, content: str | bytes) -> None:
    """Warn if a file that is read as plain text is JSON, a table or a binary format.

    Raises:
        ValueError: Every second character is zero.
    """
    start = (
        content[:_SAMPLE_LENGTH].encode() if isinstance(content, str) else content[:_SAMPLE_LENGTH]
    )
    if _JSON_START_PATTERN.match(start) or path.name.lower().endswith(JSON_SUFFIXES):
        log.warning(
            "%s is JSON but is read as plain text, with its braces, keys and escapes;"
            ' dataset=tokens reads the key "text" of a .jsonl file, and dataset=instructions reads'
            " chats",
            path,
        )
    elif isinstance(content, str) and re.match(WIDE_CHARACTERS, start):
        raise ValueError(f"{path}: {WIDE_CHARACTERS_ADVICE}")
    elif start.startswith(_BINARY_SIGNATURES) or path.name.lower().endswith(_TABLE_SUFFIXES):
        log.warning(
            "%s is a table or a binary file but is read as plain text, with all of its columns and"
            " separators; to train on texts alone, write them to a .txt file",
            path,
        )


def _encode_characters(
    paths: Sequence[Path], max_tokens: int | None, vocabulary_path: Path | None = None
) -> tuple[list[Tokens], int, Vocabulary]:
    """Tokenize text files with one token per character, up to `max_tokens` of each file.

    `vocabulary_path` is another run's vocabulary.json, which fixes the token ids. None numbers all
    characters of the whole files in code point order.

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
    # A Unigram model does not expose its unknown token, so the usual names are looked up too.
    stated = getattr(getattr(tokenizer, "model", None), "unk_token", None) or "<unk>"
    unknown = next((indices[one] for one in (stated, "<unk>", "[UNK]") if one in indices), None)
    if unknown is not None:
        parts = {str(path): stream for path, stream in zip(paths, streams, strict=True)}
        warn_of_unknown_tokens(
            tokenizer_name, parts, unknown, "choose another dataset.tokenizer, or bytes"
        )
    return streams, max(indices.values()) + 1, Vocabulary.from_tokenizer(tokenizer_name, indices)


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
            tokenizer: Any = Tokenizer.from_str(read_text(local))
        else:
            tokenizer = Tokenizer.from_pretrained(name)
        # Disable the truncation and padding that the tokenizer file may set.
        if hasattr(tokenizer, "compile"):
            # From version 1.0 of the package on.
            tokenizer.truncation = tokenizer.padding = None
            return tokenizer.compile()
        tokenizer.no_truncation()
        tokenizer.no_padding()
        return tokenizer


def check_token_dtype(token_dtype: str | None) -> None:
    """Raise ValueError unless `token_dtype` is None or an integer dtype such as "uint16"."""
    if token_dtype is not None and token_dtype not in _DTYPES:
        raise ValueError(
            f"dataset.token_dtype must be one of {', '.join(_DTYPES)}, got {token_dtype!r}"
        )


def _memmap_tokens(path: Path, max_tokens: int | None, token_dtype: str | None) -> TokenStream:
    """Memory-map the first `max_tokens` tokens of a .bin or .npy file; None maps all tokens.

    A file header takes precedence over `token_dtype`, for which None assumes uint16.

    Raises:
        ValueError: The file does not hold tokens of its dtype.
    """
    first_bytes = _read_first_bytes(path)
    if _is_npy(path, first_bytes):
        return open_mapped_stream(path, max_tokens, "npy", partial(_memmap_npy, path))
    header_dtype = _detect_llmc_dtype(first_bytes)
    dtype_name = header_dtype or token_dtype or "uint16"
    offset = _LLMC_HEADER_BYTES if header_dtype else 0
    dtype = np.dtype(dtype_name).newbyteorder("<")
    advice = "set dataset.token_dtype to the dtype that the tokens were written with, such as uint8"
    with wrap_parse_errors(
        path, f"tokens of {dtype_name}", "download it again" if header_dtype else advice
    ):
        if header_dtype:
            announced = int.from_bytes(first_bytes[8:12], "little")
            count = (path.stat().st_size - offset) // dtype.itemsize
            if announced and count != announced:
                log.warning(
                    "%s has %s tokens, and its header announces %s; it may be incomplete, or"
                    " several files joined, whose headers are read as tokens",
                    path,
                    f"{count:,}",
                    f"{announced:,}",
                )
        map_file = partial(_memmap_raw_tokens, path, dtype, offset, max_tokens)
        stream = open_mapped_stream(path, max_tokens, f"{dtype_name} from byte {offset}", map_file)
    if not (header_dtype or token_dtype):
        values = np.frombuffer(first_bytes, "<u2", min(len(first_bytes) // 2, 4096))
        # The upper halves of wider numbers are small, as vocabularies have less than 2^18 tokens.
        if len(values) >= 64 and values[1::2].max() < 4 and values[::2].max() >= 16:
            raise FileRefused(
                f"{path}: every second uint16 value is near 0, as if its tokens had 32 or 64 bits;"
                " set dataset.token_dtype to their dtype, such as uint32 or int64"
            )
    return stream


def warn_of_assumed_dtype(paths: Sequence[Path], token_dtype: str | None) -> None:
    """Warn if the dtype of .bin token files is only assumed, or if a stated dtype has no effect.

    If `token_dtype` is None, one warning says that files without a header are read as uint16, and
    another names those that do not look like uint16. Otherwise the only warning is for the case
    that every file has a header, which takes precedence.
    """
    headerless = list[str]()
    files_by_reason = defaultdict[str, list[str]](list)
    for path in paths:
        if path.suffix != ".bin":
            continue
        first_bytes = _read_first_bytes(path)
        if not (_is_npy(path, first_bytes) or _detect_llmc_dtype(first_bytes)):
            headerless.append(path.name)
            files_by_reason[_explain_not_uint16(first_bytes)].append(str(path))
    if token_dtype is not None:
        if not headerless:
            log.warning("dataset.token_dtype has no effect: no file is a .bin without a header")
    elif headerless:
        log.warning(
            "%s: assuming uint16 tokens, of 2 bytes each; dataset.token_dtype states the dtype",
            format_name_list(headerless),
        )
        for reason, files in files_by_reason.items():
            if reason:
                log.warning("%s: probably not uint16 tokens: %s", format_name_list(files), reason)


def _read_first_bytes(path: Path) -> bytes:
    """Read the first 64 KiB of a token file, from which its format and dtype are detected."""
    with require_regular_file(path).open("rb") as file:
        return file.read(_SAMPLE_BYTES)


def _is_npy(path: Path, first_bytes: bytes) -> bool:
    """Return whether a file is in .npy format, by its suffix or its magic bytes."""
    return path.suffix == ".npy" or first_bytes.startswith(_NPY_MAGIC)


def _detect_llmc_dtype(first_bytes: bytes) -> str | None:
    """Return the token dtype that an llm.c file header declares; None without such a header."""
    if len(first_bytes) < _LLMC_HEADER_BYTES:
        return None
    return _LLMC_DTYPE_BY_MAGIC.get(first_bytes[:4])


def _explain_not_uint16(first_bytes: bytes) -> str:
    """Return why the start of a file does not look like uint16 tokens; "" if it does."""
    if first_bytes.startswith((b"PK\3\4", b"\x1f\x8b\x08")):
        return "this is an archive, as from torch.save or gzip; write the tokens with numpy.save"
    values = np.frombuffer(first_bytes, "<u2", len(first_bytes) // 2)
    if len(values) < 64 or not values.any():
        return ""
    if int(values[1::2].max()) * 1000 < int(values[::2].max()):
        return (
            "every second value is near 0; for wider tokens set dataset.token_dtype=uint32 or int64"
        )
    low, high = (np.bincount(part, minlength=256) for part in (values & 255, values >> 8))
    if low[0] == len(values):
        return "all are multiples of 256, as in a big-endian file; write them with numpy.save"
    if np.abs(low - high).sum() / (2 * len(values)) < _SAME_DISTRIBUTION_THRESHOLD:
        return (
            "the low and the high bytes have the same distribution; if each byte is a token, set"
            " dataset.token_dtype=uint8"
        )
    return ""


def _memmap_npy(path: Path) -> np.memmap[Any, Any]:
    """Memory-map a .npy of token ids; raise FileRefused unless it is a 1-D integer array."""
    with wrap_parse_errors(path, "a .npy of tokens", "write it with numpy.save"):
        stream = np.lib.format.open_memmap(path, mode="r")
    if stream.ndim != 1 or stream.dtype.kind not in "iu":
        raise FileRefused(
            f"{path} has {stream.dtype} {list(stream.shape)}; tokens are one row of integers [n]"
        )
    return stream


def _memmap_raw_tokens(
    path: Path, dtype: np.dtype[Any], offset: int, max_tokens: int | None
) -> np.memmap[Any, Any]:
    """Memory-map the token ids that start at byte `offset` of a binary file.

    Only the first `max_tokens` tokens are mapped, since all mapped bytes count against an address
    space limit (`ulimit -v`). None maps all tokens.
    """
    count, rest = divmod(path.stat().st_size - offset, dtype.itemsize)
    if rest:
        raise ValueError(f"its size is no multiple of {dtype.itemsize} bytes")
    try:
        return np.memmap(path, dtype, "r", offset, (min(count, max_tokens or count),))
    except OSError as error:
        if error.errno != ENOMEM:
            raise
        raise FileRefused(
            f"{path}: mapping {min(count, max_tokens or count):,} tokens needs more address space"
            " than this process has; raise `ulimit -v`, or read only the start of the file with"
            " dataset.max_tokens"
        ) from error
