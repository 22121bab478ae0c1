"""Detection of a text file's encoding, for every reader of files that users write."""

from typing import NamedTuple

# Number of first bytes that decide the encoding.
SAMPLE_BYTES = 1 << 18
# The mark of UTF-32 begins with that of UTF-16, so it comes first.
_BYTE_ORDER_MARKS = {
    "\ufeff".encode(name): name for name in ("utf-8", "utf-32-le", "utf-16-le", "utf-16-be")
}


class Encoding(NamedTuple):
    """The detected encoding of a text file.

    Attributes:
        mark: Length of the byte order mark, in bytes.
        name: Codec of the bytes after the mark.
    """

    mark: int
    name: str


def detect_encoding(
    first_bytes: bytes, user_encoding: str | None = None, zeros_are_text: bool = False
) -> Encoding:
    r"""Detect a text file's encoding, and the length of its byte order mark, from its first bytes.

    A byte order mark takes precedence, followed by `user_encoding`. Without either, the encoding is
    UTF-16 if there are many zero bytes, and otherwise UTF-8.

    Args:
        first_bytes: The content of the file, or at least its first `SAMPLE_BYTES`.
        user_encoding: The encoding that the user has named.
        zeros_are_text: Whether the text may hold the character U+0000. Zero bytes then indicate
            neither UTF-32 nor UTF-16 without a mark.

    >>> detect_encoding(b"\xff\xfea\0"), detect_encoding(b"\0a\0b")
    (Encoding(mark=2, name='utf-16-le'), Encoding(mark=0, name='utf-16-be'))
    """
    for mark, name in _BYTE_ORDER_MARKS.items():
        if first_bytes.startswith(mark) and not (zeros_are_text and 0 in mark):
            return Encoding(len(mark), name)
    # Every second byte of Latin text in UTF-16 is zero. A crash may leave zeros at the end.
    sample = first_bytes[:SAMPLE_BYTES].rstrip(b"\0")
    even = sample[::2].count(0)
    odd = sample[1::2].count(0)
    if user_encoding or zeros_are_text or max(even, odd) <= len(sample) / 8:
        return Encoding(0, user_encoding or "utf-8")
    return Encoding(0, "utf-16-le" if odd > even else "utf-16-be")
