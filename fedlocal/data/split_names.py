"""Recognize training, validation and test sets by the names of their files, folders and arrays."""

import re
from typing import NamedTuple

# In lower case, and in the order of preference.
SPLIT_NAMES = {
    "train": ("train", "training"),
    "test": ("test", "testing", "eval", "evaluation"),
    "validation": ("validation", "val", "valid", "dev"),
}
SPLIT_BY_NAME = {name: split for split, names in SPLIT_NAMES.items() for name in names}
# Words end at separators, at digits and before a capital, as in north_test, test1 and northTest.
_WORD = re.compile(r"\d+|[A-Z]+(?![^\W\d_A-Z])|[A-Z]?[^\W\d_A-Z]+")
_SEPARATORS = "-_. "


class SplitName(NamedTuple):
    """A name that is cut at the word for its split, such as "valid" in ptb.valid.00.

    Attributes:
        split: "train", "validation" or "test"; "" if no word names one.
        word: That word, in lower case.
        before: The text before it, or else the whole name.
        after: The text after it.
    """

    split: str
    word: str
    before: str
    after: str

    @property
    def owner(self) -> str:
        """The rest of the name, which the files of one client or corpus share."""
        return "_".join(filter(None, (self.before, self.after)))


def parse_split_name(name: str) -> SplitName:
    """Find the word that names a split: the last one, else the first, else one between them.

    >>> names = "st_anna_val", "TestNorth", "test1", "train_val_gardena", "contest"
    >>> [f"{one.split} {one.owner}" for one in map(parse_split_name, names)]
    ['validation st_anna', 'test North', 'test 1', 'train val_gardena', ' contest']
    """
    words = [word for word in _WORD.finditer(name) if not word[0].isdecimal()]
    for word in (*words[-1:], *words[:1], *reversed(words)):
        if split := SPLIT_BY_NAME.get(word[0].lower()):
            before, after = name[: word.start()], name[word.end() :]
            return SplitName(
                split, word[0].lower(), before.strip(_SEPARATORS), after.strip(_SEPARATORS)
            )
    return SplitName("", "", name, "")


def list_named_splits(name: str) -> tuple[str, ...]:
    """Return all splits that the words of a name or a path mention."""
    named = {SPLIT_BY_NAME.get(word.lower()) for word in _WORD.findall(name)}
    return tuple(split for split in SPLIT_NAMES if split in named)
