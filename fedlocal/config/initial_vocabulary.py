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
    now = _present(dataset)
    if now is None:
        return
    if stored is None:
        if now.characters or now.words:
            log.warning(
                "%s has no %s next to it, so fedlocal cannot check that its %s have the same"
                " indices as in this run",
                weights,
                VOCABULARY,
                _kind(now),
            )
        return
    setting = _SETTINGS.get(dataset.name)
    reuse = (
        setting
        and f"dataset.{setting}={weights.with_name(VOCABULARY)} reuses the indices of that run"
    )
    for difference in (
        _describe_token_mismatch(stored, now, reuse),
        _describe_class_mismatch(stored, now, reuse),
    ):
        if difference:
            log.warning("%s was trained with %s", weights, difference)


def _read_stored_vocabulary(folder: Path) -> Vocabulary | None:
    """Read a run's vocabulary, or the class names of its table; None if it stored neither."""
    if (folder / VOCABULARY).exists():
        return read_vocabulary(folder / VOCABULARY)
    if (folder / PREPARATION).exists():
        return Vocabulary(classes=read_preparation(folder / PREPARATION).target.classes or ())
    return None


def _present(dataset: Dataset) -> Vocabulary | None:
    """Return the vocabulary of this run's dataset; for a table, its class names."""
    table = dataset.preparation
    if table is None:
        return get_vocabulary(dataset)
    return Vocabulary(classes=table.target.classes or ())


def _kind(one: Vocabulary) -> str:
    """Name the unit of a vocabulary: tokens, characters or words; "" if it has none."""
    if one.tokenizer:
        return f"tokens of {one.tokenizer}"
    if one.characters:
        return "characters"
    return "words" if one.words else ""


def _describe_token_mismatch(stored: Vocabulary, now: Vocabulary, reuse: str | None) -> str:
    """Describe how the tokens of two vocabularies differ; "" if they agree or are unknown.

    `reuse` tells the user how to reuse the stored vocabulary, if the dataset can.
    """
    if stored.characters and now.characters:
        is_covered = {*now.characters} <= {*stored.characters}
        advice = reuse if is_covered else "train both runs with the same characters, or on bytes"
        return _difference("characters", stored.characters, now.characters, advice)
    if stored.words and now.words:
        return _difference("words", stored.words, now.words, reuse)
    if not (_kind(stored) and _kind(now)):
        return ""
    if stored.tokenizer and stored.tokenizer_sha256 == now.tokenizer_sha256:
        return ""
    return (
        f"another vocabulary: {_kind(stored)}, but this run has {_kind(now)}; use the tokenizer"
        " of that run"
    )


def _describe_class_mismatch(stored: Vocabulary, now: Vocabulary, reuse: str | None) -> str:
    """Describe how the classes of two vocabularies differ; "" if they agree or are unknown.

    `reuse` tells the user how to reuse the stored vocabulary, if the dataset can.
    """
    if not (stored.classes and now.classes):
        return ""
    can_reuse = stored.words and {*now.classes} <= {*stored.classes}
    return _difference("classes", stored.classes, now.classes, reuse if can_reuse else None)


def _difference(kind: str, stored: Sequence[str], now: Sequence[str], advice: str | None) -> str:
    """Describe the renumbered, new and missing words, characters or classes; "" if none."""
    if [*stored] == [*now]:
        return ""
    index = {name: at for at, name in enumerate(stored)}
    groups = {
        "numbered differently": [name for at, name in enumerate(now) if index.get(name, at) != at],
        "new": [name for name in now if name not in index],
        "missing": sorted(index.keys() - {*now}),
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
