"""The encoding of a text file that does not name it."""

import codecs
import re
from pathlib import Path
from typing import BinaryIO

from fedlocal.utils.reading import FileRefused

_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
# Of files in neither UTF-8 nor UTF-16: western Windows, Excel on a Mac, eastern Windows.
_LIKELY = ("cp1252", "mac_roman", "cp1250", "cp1251")
# What no western language writes: letters of other encodings as they look in cp1252.
_OTHER = re.compile(
    # Greek, Cyrillic, Hebrew, Arabic, Chinese.
    r"[^\x00-\x7f\xa0]{3}|(?<![a-z])[à-ÿ]{2}(?![a-z])"
    # Central Europe, Turkey.
    r"|[šžÿðýþ]|[£¯¹²³][a-z]|è(?=[aeiou])|ì(?=[a-z])|õ(?!e)|ã(?=[^\Woe])|œ(?=[æcklmnprw])"
    r"|ñ(?![aeiouáéíóú])|ç(?=[b-df-hj-np-tv-z])|ø[áíý]|[aeoáí]ò"
    # DOS, old Macs.
    r"|[^\W\d](?![\u2019·\xa0])[^\w\x00-\x7f][^\W\d]",
    re.IGNORECASE,
)

# Files of other programs by their first bytes.
_BINARY = {
    b"$FL2@": "an SPSS file; save it as CSV there",
    b"$FL3@": "an SPSS file; save it as CSV there",
    b"<stata_dta>": "a Stata file; save it as CSV there",
    b"%PDF-": "a PDF",
    b"\x93NUMPY": "an array of numpy; dataset=npz reads a .npz",
    b"SQLite format 3": "a database of SQLite; export the table as CSV",
}
# What text has none of, beside the zeros and the end of file that old programs write.
_CONTROLS = re.compile(r"[\x01-\x08\x0e-\x19\x1b-\x1f]")
_TEXTS = {
    r"\s*<(!doctype|html|head|body|\?xml|!--)": (
        "a web page or XML; download the file itself, not the page that shows it"
    ),
    r'\s*(\{\s*"|\[\s*[\[{])': ("JSON; pandas.read_json(FILE).to_csv(...) may make a table of it"),
}


def marked_encoding(sample: bytes) -> tuple[int, str]:
    """Return the length of the byte order mark, and the encoding, UTF-8 if nothing shows it."""
    for mark, name in _MARKS:
        if sample.startswith(mark):
            return len(mark), name
    # Every second byte of Latin text in UTF-16 is zero.
    even, odd = sample[::2].count(0), sample[1::2].count(0)
    if max(even, odd) > len(sample) / 8:
        return 0, "utf-16-le" if odd > even else "utf-16-be"
    return 0, "utf-8"


def other_kind(sample: bytes, encoding: str) -> str:
    """Return what a file is that cannot be a table of text, by its beginning; empty if it may be.

    >>> other_kind(b'{"age": 5}', "utf-8"), other_kind(b"age,dose", "utf-8")
    ('JSON; pandas.read_json(FILE).to_csv(...) may make a table of it', '')
    """
    for begins, kind in _BINARY.items():
        if sample.startswith(begins):
            return kind
    # Any byte is a character there.
    text = sample.decode("latin-1" if encoding == "utf-8" else encoding, "replace")
    if 100 * len(_CONTROLS.findall(text)) > len(text):
        return "binary data; save it as CSV in the program that wrote it"
    return next((kind for pattern, kind in _TEXTS.items() if re.match(pattern, text, re.I)), "")


def check_western(path: Path, file: BinaryIO, encoding: str) -> None:
    """Refuse a file that is not in this encoding, unless it is plainly text in cp1252, not UTF-8.

    Spreadsheets write cp1252 in western Europe and in America.
    """
    file.seek(0)
    where, shown, telling, plainly = 0, b"", False, encoding == "utf-8"
    for number, line in enumerate(file, start=1):
        if line.isascii():
            continue
        if _decodes(line, encoding):
            plainly = False
            continue
        western = not _OTHER.search(line.decode("cp1252", "replace")) and _decodes(line, "cp1252")
        plainly = plainly and western
        # A word that reads well in cp1252 does not show that others do not.
        if not where or not (western or telling):
            where, shown, telling = number, line, not western
    if not where:
        raise FileRefused(f"{path}: not {encoding}; save the file as UTF-8")
    if not plainly:
        raise FileRefused(
            f"{path}, line {where}: not {encoding}; save the file as UTF-8, or say which encoding"
            f" reads this right (on the command line dataset.encoding=...): {_readings(shown)}"
        )


def _readings(line: bytes) -> str:
    """Return a word as each likely encoding reads it.

    >>> _readings("7,Größe".encode("mac_roman"))
    "Grš§e with encoding='cp1252', Größe with encoding='mac_roman', Grљ§e with encoding='cp1251'"
    """
    words = [word for word in re.split(rb"[\s,;|\"]+", line) if not word.isascii()]
    odd = [word for word in words if _OTHER.search(word.decode("cp1252", "replace"))]
    word = (odd or words)[0]
    # Texts without spaces may be long.
    first = max(0, next(place for place, byte in enumerate(word) if byte > 127) - 15)
    word = word[first : first + 30]
    shown: dict[str, str] = {}
    for encoding in _LIKELY:
        if _decodes(word, encoding):
            shown.setdefault(word.decode(encoding), encoding)
    return ", ".join(f"{text} with encoding={name!r}" for text, name in shown.items())


def _decodes(line: bytes, encoding: str) -> bool:
    try:
        line.decode(encoding)
    except UnicodeDecodeError:
        return False
    return True
