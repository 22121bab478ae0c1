"""Check that a table file is text, and whether cp1252 is a plausible fallback encoding."""

import re
from functools import partial
from pathlib import Path
from typing import BinaryIO

from fedlocal.utils.reading import FileRefused
from fedlocal.utils.text_encoding import SAMPLE_BYTES, detect_encoding

# Encodings other than UTF-8 and UTF-16: western Windows, Excel on a Mac, eastern Windows.
_LIKELY_ENCODINGS = ("cp1252", "mac_roman", "cp1250", "cp1251")
# Mojibake: text of other encodings decoded as cp1252, in patterns that no western language has.
_MOJIBAKE = re.compile(
    # Greek, Cyrillic, Hebrew, Arabic, Chinese.
    r"[^\x00-\x7f\xa0]{3}|(?<![a-z])[à-ÿ]{2}(?![a-z])"
    # Central Europe, Turkey.
    r"|[šžÿðýþ]|[£¯¹²³][a-z]|è(?=[aeiou])|ì(?=[a-z])|õ(?!e)|ã(?=[^\Woe])|œ(?=[æcklmnprw])"
    r"|ñ(?![aeiouáéíóú])|ç(?=[b-df-hj-np-tv-z])|ø[áíý]|[aeoáí]ò"
    # DOS, old Macs.
    r"|[^\W\d](?![\u2019·\xa0])[^\w\x00-\x7f][^\W\d]",
    re.IGNORECASE,
)

# Patterns for the first bytes of unsupported file types, and a description for the error message.
_FILE_SIGNATURES = {
    r"\$FL[23]@": "an SPSS file; save it as CSV there",
    "<stata_dta>": "a Stata file; save it as CSV there",
    "%PDF-": "a PDF",
    "\x93NUMPY": "an array of numpy; dataset=npz reads a .npz",
    "SQLite format 3": "a database of SQLite; export the table as CSV",
    r"(?i)\s*<(!doctype|html|head|body|\?xml|!--)": (
        "a web page or XML; download the file itself, not the page that shows it"
    ),
    r'\s*(\{\s*"|\[\s*[\[{])': "JSON; pandas.read_json(FILE).to_csv(...) may make a table of it",
}
# Characters that no text has, except the zeros and the end-of-file mark that old programs write.
_CONTROLS = re.compile(r"[\x01-\x08\x0e-\x19\x1b-\x1f]")


def read_text_sample(path: Path, file: BinaryIO, user_encoding: str | None) -> tuple[int, str, str]:
    """Read the start of a table file, detect its encoding, and check that it is text.

    `user_encoding` is the encoding that the user specified, if any.

    Returns:
        The length in bytes of the byte order mark, the encoding, and the sampled text.

    Raises:
        ValueError: The file is not a text table, but binary data, HTML or JSON, for example.
    """
    file.seek(0)
    sample = file.read(SAMPLE_BYTES)
    bom_length, encoding = detect_encoding(sample, user_encoding)
    # Latin-1 decodes any byte.
    text = sample[bom_length:].decode("latin-1" if encoding == "utf-8" else encoding, "replace")
    raw = sample.decode("latin-1")
    kinds = [
        kind
        for pattern, kind in _FILE_SIGNATURES.items()
        if re.match(pattern, text) or re.match(pattern, raw)
    ]
    if 100 * len(_CONTROLS.findall(text)) > len(text):
        kinds.append("binary data; save it as CSV in the program that wrote it")
    if kinds:
        raise FileRefused(f"{path}: not a table but {kinds[0]}")
    return bom_length, encoding, text


def check_cp1252_fallback(path: Path, file: BinaryIO, failed_encoding: str) -> None:
    """After decoding with `failed_encoding` fails, raise FileRefused unless cp1252 clearly fits.

    Spreadsheets write cp1252 in western Europe and in America. A file that is partly valid UTF-8,
    or for which another encoding than UTF-8 was tried, is always rejected.
    """
    file.seek(0)
    reported_number = 0
    reported_line = b""
    has_counterexample = False
    is_cp1252 = failed_encoding == "utf-8"
    for number, line in enumerate(file, start=1):
        if line.isascii():
            continue
        if _can_decode(line, failed_encoding):
            is_cp1252 = False
            continue
        is_western = not _MOJIBAKE.search(line.decode("cp1252", "replace")) and _can_decode(
            line, "cp1252"
        )
        is_cp1252 = is_cp1252 and is_western
        # A word that reads well in cp1252 does not show that others do not.
        if not reported_number or not (is_western or has_counterexample):
            reported_number = number
            reported_line = line
            has_counterexample = not is_western
    if not reported_number:
        raise FileRefused(f"{path}: not {failed_encoding}; save the file as UTF-8")
    if not is_cp1252:
        raise FileRefused(
            f"{path}, line {reported_number}: not {failed_encoding}; save the file as UTF-8, or set"
            " the encoding that decodes it correctly (on the command line dataset.encoding=...):"
            f" {_describe_decodings(reported_line)}"
        )


def _describe_decodings(line: bytes) -> str:
    """Show how each likely encoding decodes a non-ASCII word of the line, for an error message.

    >>> _describe_decodings("7,Größe".encode("mac_roman"))
    "Grš§e with encoding='cp1252', Größe with encoding='mac_roman', Grљ§e with encoding='cp1251'"
    """
    words = [word for word in re.split(rb"[\s,;|\"]+", line) if not word.isascii()]
    garbled = [word for word in words if _MOJIBAKE.search(word.decode("cp1252", "replace"))]
    word = (garbled or words)[0]
    # Texts without spaces may be long.
    first = max(0, next(place for place, byte in enumerate(word) if byte > 127) - 15)
    word = word[first : first + 30]
    encoding_by_text: dict[str, str] = {}
    for encoding in filter(partial(_can_decode, word), _LIKELY_ENCODINGS):
        encoding_by_text.setdefault(word.decode(encoding), encoding)
    return ", ".join(f"{text} with encoding={name!r}" for text, name in encoding_by_text.items())


def _can_decode(line: bytes, encoding: str) -> bool:
    """Return whether a line is valid in this encoding."""
    try:
        line.decode(encoding)
    except UnicodeDecodeError:
        return False
    return True
