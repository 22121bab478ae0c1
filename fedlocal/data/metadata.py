"""Records of what a dataset's token ids, class indices and input features stand for."""

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import NamedTuple

from fedlocal.migrations import FORMAT, upgrade
from fedlocal.utils.files.reading import read_json, wrap_parse_errors
from fedlocal.utils.files.run_layout import VOCABULARY

# Level of the examples without a value.
MISSING = "(missing)"


@dataclass(frozen=True)
class Vocabulary:
    """The characters, words or class names that a dataset's integer ids stand for.

    Fields that are unknown or do not apply are empty.

    Attributes:
        characters: The character of each token.
        words: The word of each token from 2 on; 0 is padding and 1 is any other word.
        tokenizer: Name of the tokenizer that made the tokens.
        tokenizer_sha256: Digest of that tokenizer's tokens and their indices.
        classes: The name of each class, where classes are not tokens.
    """

    characters: str = ""
    words: Sequence[str] = ()
    tokenizer: str = ""
    tokenizer_sha256: str = ""
    classes: Sequence[str] = ()

    @classmethod
    def from_tokenizer(cls, name: str, indices: Mapping[str, int]) -> Vocabulary:
        """Record a tokenizer by name and digest; its tokens are too many to store in every run."""
        digest = hashlib.sha256(json.dumps(indices, sort_keys=True).encode())
        return cls(tokenizer=name, tokenizer_sha256=digest.hexdigest())

    def to_json(self) -> str:
        """Return the content of `vocabulary.json`."""
        fields = {key: value for key, value in asdict(self).items() if value}
        return json.dumps({"format": FORMAT, "vocabulary": fields}) + "\n"


def is_vocabulary_file(path: str | Path | None) -> bool:
    """Return whether `path` is named vocabulary.json, the file in which a run saves its tokens."""
    return path is not None and Path(path).name == VOCABULARY


def read_vocabulary(path: str | Path, required_field: str = "") -> Vocabulary:
    """Read the vocabulary.json in which a run saved its tokens and class names.

    Args:
        path: The file.
        required_field: A `Vocabulary` field, such as "words", that must not be empty; "" for none.

    Raises:
        FileNotFoundError: Nothing at `path`.
        ValueError: Another kind of file, a later format, or an empty `required_field`.
    """
    path = Path(path).expanduser()
    content = read_json(path)
    with wrap_parse_errors(path, "the vocabulary of a run", "give the file that the run wrote"):
        content = upgrade("vocabulary", content, path)
        vocabulary = Vocabulary(**content["vocabulary"])
        for key, value in content["vocabulary"].items():
            kind = list if key in ("words", "classes") else str
            if not isinstance(value, kind) or not all(isinstance(one, str) for one in value):
                raise ValueError(f"{key} is not text")
    if required_field and not getattr(vocabulary, required_field):
        raise ValueError(
            f"{path} has no {required_field}; give the vocabulary file of a run whose tokens are"
            f" {required_field}"
        )
    return vocabulary


class Term(NamedTuple):
    """The table column and the encoding behind one input feature of a model.

    A feature is either the one-hot indicator of a category, or a number scaled as (value - mean) /
    scale. This record lets coefficients be reported in the original units.

    Attributes:
        column: Name of the table's column.
        level: The category that the feature indicates; None for a numeric feature.
        mean: Value subtracted from a numeric column.
        scale: Divisor of a numeric column.
        filled: Number of training examples whose missing value in the column was imputed.
    """

    column: str
    level: str | None = None
    mean: float = 0.0
    scale: float = 1.0
    filled: int | None = None
