"""Split text into characters in writing systems without spaces, such as Chinese and Thai."""

import re
import unicodedata
from collections.abc import Collection
from functools import cache

# Thai and Lao, Myanmar, Khmer, kana, and the Han characters of Chinese and Japanese.
_UNSPACED_SCRIPT_RANGES = (
    "\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff\u3040-\u30ff\u31f0-\u31ff\uff66-\uff9f"
    "\u3005-\u3007\u3400-\u4dbf\u4e00-\u9fff\uf900-\ufaff\U00020000-\U000323af"
)
# Segmented text has a space for every 2 to 4 characters, and ordinary text for 10 or more.
_CHARACTERS_PER_SPACE = 6
# A smaller share of the characters is no more than a few names or quotations.
_MIN_UNSPACED_FRACTION = 0.01


@cache
def get_combining_mark_chars() -> str:
    """Return a string of the Unicode combining marks, such as the vowels of Hindi and Thai."""
    characters = map(chr, range(0x300, 0x1F000))
    return "".join(mark for mark in characters if unicodedata.category(mark)[0] == "M")


@cache
def _compile_unspaced_char_regex() -> re.Pattern[str]:
    """Compile a regex for one character, with its combining marks, of the unspaced scripts.

    These are the writing systems that put no spaces between words, such as Chinese, Japanese and
    Thai.
    """
    return re.compile(f"([{_UNSPACED_SCRIPT_RANGES}][\u200c\u200d{get_combining_mark_chars()}]*)")


def split_unspaced_characters(word: str) -> list[str]:
    """Split a word so that each Chinese, Japanese, Thai or similar character is its own token.

    These writing systems put no spaces between words. A character keeps its combining marks, and
    runs of other letters stay whole.

    >>> split_unspaced_characters("iphone手机"), split_unspaced_characters("café")
    (['iphone', '手', '机'], ['café'])
    """
    if word.isascii():
        return [word]
    return [
        part for piece in _compile_unspaced_char_regex().split(word) if (part := piece.strip("'"))
    ]


def lacks_spaces_between_words(texts: Collection[str]) -> bool:
    """Return whether the texts contain Chinese, Thai or the like without spaces between words.

    >>> lacks_spaces_between_words(["今天的米饭很好吃"])
    True
    >>> lacks_spaces_between_words(["今天 的 米饭 很 好吃"])
    False
    """
    characters = spaces = 0
    for text in texts:
        if not text.isascii():
            # The text between the characters is at the even places.
            pieces = _compile_unspaced_char_regex().split(text)
            characters += len(pieces) // 2
            spaces += sum(map(str.isspace, pieces[2:-1:2]))
    is_common = characters >= _MIN_UNSPACED_FRACTION * sum(map(len, texts))
    return is_common and characters > _CHARACTERS_PER_SPACE * spaces


def count_unspaced_chars_and_words(vocabulary: Collection[str]) -> tuple[int, int]:
    """Count the vocabulary entries in scripts without spaces, such as Chinese.

    Returns:
        The number of single characters, and the number of longer words.
    """
    entries = [
        word
        for word in vocabulary
        if not word.isascii() and _compile_unspaced_char_regex().search(word)
    ]
    single = sum(_compile_unspaced_char_regex().fullmatch(word) is not None for word in entries)
    return single, len(entries) - single


def needs_character_splitting(texts: Collection[str], vocabulary: Collection[str] | None) -> bool:
    """Return whether Chinese, Thai and similar text should be tokenized character by character.

    Without a fixed `vocabulary`, this is so if the `texts` have no spaces between such words. With
    one, it is so if the vocabulary has single characters but no longer words of these writing
    systems. `texts` is then ignored, so that private texts cannot influence the tokenization.
    """
    if vocabulary is None:
        return lacks_spaces_between_words(texts)
    characters, words = count_unspaced_chars_and_words(vocabulary)
    return characters > 0 and words == 0
