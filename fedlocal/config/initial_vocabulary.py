"""Warn when initial weights were trained with other token or class indices than the dataset's."""

from collections.abc import Sequence
from pathlib import Path

from fedlocal.data.dataset import Dataset
from fedlocal.data.loaders.text.stored_vocabulary import Vocabulary, get_vocabulary, read_vocabulary
from fedlocal.data.tables.preparation import read_preparation
from fedlocal.utils.run_layout import PREPARATION, VOCABULARY
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# The setting by which a dataset takes the vocabulary file of a run.
_SETTINGS = {"tokens": "tokenizer", "text": "preparation", "text_csv": "preparation"}


def check_vocabulary(weights: Path, dataset: Dataset) -> None:
    """Warn if the vocabulary stored next to the weights differs from the dataset's.

    Raises:
        ValueError: The stored file is damaged.
    """
    stored = _read_stored_vocabulary(weights.parent)
    current = _get_current_vocabulary(dataset)
    if current is None:
        return
    if stored is None:
        if current.characters or current.words:
            log.warning(
                "%s has no %s next to it, so fedlocal cannot check that its %s have the same"
                " indices as in this run",
                weights,
                VOCABULARY,
                _describe_unit(current),
            )
        return
    setting = _SETTINGS.get(dataset.name)
    reuse_advice = (
        setting
        and f"dataset.{setting}={weights.with_name(VOCABULARY)} reuses the indices of that run"
    )
    for difference in (
        _describe_token_mismatch(stored, current, reuse_advice),
        _describe_class_mismatch(stored, current, reuse_advice),
    ):
        if difference:
            log.warning("%s was trained with %s", weights, difference)


def _read_stored_vocabulary(folder: Path) -> Vocabulary | None:
    """Read the vocabulary (tokens and class names) saved in a run's folder; None if there is none.

    For a run on tabular data, the result holds only the class names of the target column.
    """
    if (folder / VOCABULARY).exists():
        return read_vocabulary(folder / VOCABULARY)
    if (folder / PREPARATION).exists():
        return Vocabulary(classes=read_preparation(folder / PREPARATION).target.classes or ())
    return None


def _get_current_vocabulary(dataset: Dataset) -> Vocabulary | None:
    """Return the vocabulary of this run's dataset; for a table, its class names."""
    table = dataset.preparation
    if table is None:
        return get_vocabulary(dataset)
    return Vocabulary(classes=table.target.classes or ())


def _describe_unit(vocabulary: Vocabulary) -> str:
    """Name the unit of a vocabulary: tokens, characters or words; "" if it has none."""
    if vocabulary.tokenizer:
        return f"tokens of {vocabulary.tokenizer}"
    if vocabulary.characters:
        return "characters"
    return "words" if vocabulary.words else ""


def _describe_token_mismatch(
    stored: Vocabulary, current: Vocabulary, reuse_advice: str | None
) -> str:
    """Describe how the tokens of two vocabularies differ; "" if they agree or are unknown.

    `reuse_advice` tells the user how to reuse the stored vocabulary, if the dataset can.
    """
    if stored.characters and current.characters:
        is_covered = {*current.characters} <= {*stored.characters}
        advice = (
            reuse_advice if is_covered else "train both runs with the same characters, or on bytes"
        )
        return _describe_index_changes("characters", stored.characters, current.characters, advice)
    if stored.words and current.words:
        return _describe_index_changes("words", stored.words, current.words, reuse_advice)
    if not (_describe_unit(stored) and _describe_unit(current)):
        return ""
    if stored.tokenizer and stored.tokenizer_sha256 == current.tokenizer_sha256:
        return ""
    return (
        f"another vocabulary: {_describe_unit(stored)}, but this run has"
        f" {_describe_unit(current)}; use the tokenizer of that run"
    )


def _describe_class_mismatch(
    stored: Vocabulary, current: Vocabulary, reuse_advice: str | None
) -> str:
    """Describe how the classes of two vocabularies differ; "" if they agree or are unknown.

    `reuse_advice` tells the user how to reuse the stored vocabulary, if the dataset can.
    """
    if not (stored.classes and current.classes):
        return ""
    can_reuse = stored.words and {*current.classes} <= {*stored.classes}
    return _describe_index_changes(
        "classes", stored.classes, current.classes, reuse_advice if can_reuse else None
    )


def _describe_index_changes(
    kind: str, stored: Sequence[str], current: Sequence[str], advice: str | None
) -> str:
    """Return warning text on how a vocabulary differs from that of the initial weights; or "".

    The text counts the renumbered, new and missing entries.

    Args:
        kind: What the entries are: "words", "characters" or "classes".
        stored: The entries with which the weights were trained, in index order.
        current: The entries of this run, in index order.
        advice: A remedy to append, if any.
    """
    if [*stored] == [*current]:
        return ""
    index = {name: at for at, name in enumerate(stored)}
    groups = {
        "numbered differently": [
            name for at, name in enumerate(current) if index.get(name, at) != at
        ],
        "new": [name for name in current if name not in index],
        "missing": sorted(index.keys() - {*current}),
    }
    counts = ", ".join(
        f"{len(names):,} {what} (such as {names[0]!r:.40})"
        for what, names in groups.items()
        if names
    )
    return (
        f"other {kind}, so its weights do not fit this run's {kind}: {counts}"
        + f"; {advice}" * bool(advice)
    )
