"""Compare the token and class indices of initial weights with those of the dataset."""

from collections.abc import Sequence
from pathlib import Path

from fedlocal.config.initial_weights import report_mismatch
from fedlocal.data.dataset import Dataset
from fedlocal.data.loaders.text.stored_vocabulary import Vocabulary, read_vocabulary
from fedlocal.data.tables.preparation import read_table_preprocessing
from fedlocal.utils.run_layout import PREPARATION, VOCABULARY
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# The setting by which a dataset takes the vocabulary file of a run.
_SETTINGS = {"tokens": "tokenizer", "text": "preparation", "text_csv": "preparation"}


def check_vocabulary(weights_file: Path, dataset: Dataset, is_stated: bool) -> None:
    """Refuse weights with another vocabulary than the dataset's; warn if the user has chosen it.

    Raises:
        ValueError: The vocabularies differ, or the stored file is damaged.
    """
    stored = _read_stored_vocabulary(weights_file.parent)
    current = _get_current_vocabulary(dataset)
    if current is None:
        return
    if stored is None:
        if current.characters or current.words:
            log.warning(
                "%s has no %s next to it, so fedlocal cannot check that its %s have the same"
                " indices as in this run",
                weights_file,
                VOCABULARY,
                _describe_token_type(current),
            )
        return
    setting = _SETTINGS.get(dataset.name)
    reuse_advice = (
        setting
        and f"dataset.{setting}={weights_file.with_name(VOCABULARY)} reuses the indices of that run"
    )
    report_mismatch(
        weights_file, _describe_token_mismatch(stored, current, reuse_advice), is_stated
    )
    report_mismatch(
        weights_file, _describe_class_mismatch(stored, current, reuse_advice), is_stated
    )


def _read_stored_vocabulary(folder: Path) -> Vocabulary | None:
    """Read the vocabulary (tokens and class names) saved in a run's folder; None if there is none.

    For a run on tabular data, the result holds only the class names of the target column.
    """
    if (folder / VOCABULARY).exists():
        return read_vocabulary(folder / VOCABULARY)
    if (folder / PREPARATION).exists():
        return Vocabulary(
            classes=read_table_preprocessing(folder / PREPARATION).target.classes or ()
        )
    return None


def _get_current_vocabulary(dataset: Dataset) -> Vocabulary | None:
    """Return the vocabulary of this run's dataset; for a table, its class names."""
    table = dataset.preparation
    if table is None:
        return dataset.vocabulary
    return Vocabulary(classes=table.target.classes or ())


def _describe_token_type(vocabulary: Vocabulary) -> str:
    """Name the unit of a vocabulary: tokens, characters or words; "" if it has none."""
    if vocabulary.tokenizer:
        return f"tokens of {vocabulary.tokenizer}"
    if vocabulary.characters:
        return "characters"
    return "words" if vocabulary.words else ""


def _describe_token_mismatch(
    saved_vocabulary: Vocabulary, current_vocabulary: Vocabulary, reuse_advice: str | None
) -> str:
    """Describe how the tokens of two vocabularies differ; "" if they agree or are unknown.

    `reuse_advice` tells the user how to reuse the stored vocabulary, if the dataset can.
    """
    if saved_vocabulary.characters and current_vocabulary.characters:
        is_covered = {*current_vocabulary.characters} <= {*saved_vocabulary.characters}
        advice = (
            reuse_advice if is_covered else "train both runs with the same characters, or on bytes"
        )
        return _describe_vocabulary_changes(
            "characters", saved_vocabulary.characters, current_vocabulary.characters, advice
        )
    if saved_vocabulary.words and current_vocabulary.words:
        return _describe_vocabulary_changes(
            "words", saved_vocabulary.words, current_vocabulary.words, reuse_advice
        )
    if not (_describe_token_type(saved_vocabulary) and _describe_token_type(current_vocabulary)):
        return ""
    if (
        saved_vocabulary.tokenizer
        and saved_vocabulary.tokenizer_sha256 == current_vocabulary.tokenizer_sha256
    ):
        return ""
    return (
        f"another vocabulary: {_describe_token_type(saved_vocabulary)}, but this run has"
        f" {_describe_token_type(current_vocabulary)}; use the tokenizer of that run"
    )


def _describe_class_mismatch(
    saved_vocabulary: Vocabulary, current_vocabulary: Vocabulary, reuse_advice: str | None
) -> str:
    """Describe how the classes of two vocabularies differ; "" if they agree or are unknown.

    `reuse_advice` tells the user how to reuse the stored vocabulary, if the dataset can.
    """
    if not (saved_vocabulary.classes and current_vocabulary.classes):
        return ""
    can_reuse = saved_vocabulary.words and {*current_vocabulary.classes} <= {
        *saved_vocabulary.classes
    }
    return _describe_vocabulary_changes(
        "classes",
        saved_vocabulary.classes,
        current_vocabulary.classes,
        reuse_advice if can_reuse else None,
    )


def _describe_vocabulary_changes(
    entry_type: str,
    saved_entries: Sequence[str],
    current_entries: Sequence[str],
    advice: str | None,
) -> str:
    """Return warning text on how a vocabulary differs from that of the initial weights; or "".

    The text counts the renumbered, new and missing entries.

    Args:
        entry_type: What the entries are: "words", "characters" or "classes".
        saved_entries: The entries with which the weights were trained, in index order.
        current_entries: The entries of this run, in index order.
        advice: A remedy to append, if any.
    """
    if [*saved_entries] == [*current_entries]:
        return ""
    index = {name: at for at, name in enumerate(saved_entries)}
    groups = {
        "numbered differently": [
            name for at, name in enumerate(current_entries) if index.get(name, at) != at
        ],
        "new": [name for name in current_entries if name not in index],
        "missing": sorted(index.keys() - {*current_entries}),
    }
    counts = ", ".join(
        f"{len(names):,} {what} (such as {names[0]!r:.40})"
        for what, names in groups.items()
        if names
    )
    return (
        f"other {entry_type}, so its weights do not fit this run's {entry_type}: {counts}"
        + f"; {advice}" * bool(advice)
    )
