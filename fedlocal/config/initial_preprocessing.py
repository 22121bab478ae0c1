"""Give a run the preprocessing with which its `model.initial_weights` were trained."""

from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, NamedTuple

from omegaconf import DictConfig, OmegaConf

from fedlocal.config.image_format import read_image_format
from fedlocal.config.initial_weights import locate_weights, read_source_setting
from fedlocal.data.loaders.text.stored_vocabulary import read_vocabulary
from fedlocal.data.tables.preparation import read_table_preprocessing
from fedlocal.utils.deviations import is_accepted
from fedlocal.utils.run_layout import IMAGE_FORMAT, PREPARATION, VOCABULARY
from fedlocal.utils.secret_files import uses_differential_privacy

# The settings with which a user states a preprocessing of their own, by its kind.
_KEYS = {
    "table": ("dataset.preparation", "dataset.columns"),
    "tokens": (
        "dataset.preparation",
        "dataset.tokenizer",
        "dataset.vocabulary",
        "dataset.word_vectors",
    ),
    "images": ("dataset.normalize", "dataset.size", "model.image_size"),
}
_TABLE_LOADER = "fedlocal.data.csv"


class Adoption(NamedTuple):
    """The preprocessing that a run has taken from its initial weights, or has stated itself.

    Attributes:
        table: The fitted preprocessing of a table as JSON, unless a setting names it; else None.
        stated: The kinds of preprocessing that the user has chosen: "table", "tokens", "images".
    """

    table: str | None = None
    stated: frozenset[str] = frozenset()


def adopt_preprocessing(cfg: DictConfig) -> Adoption:
    """Fill the settings for scaling, vocabulary and image format that the user has left open.

    Raises:
        ValueError: A file next to the weights is damaged.
    """
    if cfg.model.initial_weights is None or is_accepted("refitting"):
        return Adoption(None, frozenset(_KEYS))
    weights = locate_weights(cfg.model.initial_weights)
    stated = frozenset(
        kind for kind, keys in _KEYS.items() if any(_is_stated(cfg, k) for k in keys)
    )
    settings = dict(_list_image_settings(cfg, weights.parent / IMAGE_FORMAT))
    if "tokens" not in stated:
        settings |= _list_token_settings(weights)
    table = None
    if "table" not in stated and (path := weights.parent / PREPARATION).is_file():
        fitted = read_table_preprocessing(path)
        # Only a stated file keeps the split from depending on the labels, as in such a run.
        is_public = read_source_setting(weights, "dataset.preparation") or not fitted.learnt
        if is_public or uses_differential_privacy(cfg):
            settings["dataset.preparation"] = str(path)
        elif cfg.dataset._target_ == _TABLE_LOADER:
            source = f"{Path(cfg.dataset.path).name} (preprocessed as in {weights.parent.name})"
            table = replace(fitted, layouts={}, source=source).to_json()
    for key, value in settings.items():
        group, _, name = key.partition(".")
        is_built_in = str(cfg[group]._target_).startswith("fedlocal.")
        if is_built_in and name in cfg[group].keys() and not _is_stated(cfg, key):
            cfg[group][name] = value
    return Adoption(table, stated)


def _is_stated(cfg: DictConfig, key: str) -> bool:
    """Return whether a key has a value other than null and `${default_size:...}`."""
    group, _, name = key.partition(".")
    settings: Any = OmegaConf.to_container(cfg[group])
    return settings.get(name) is not None and "default_size:" not in str(settings[name])


def _list_image_settings(cfg: DictConfig, path: Path) -> Iterator[tuple[str, Any]]:
    if not path.is_file():
        return
    saved = read_image_format(path)
    if saved.pretrained and saved.size:
        yield "model.image_size", saved.size[0]
    # A pretrained model undoes the dataset's scaling, and applies its own.
    if saved.scaling and not cfg.model.get("pretrained"):
        yield "dataset.normalize", {key: [*one] for key, one in asdict(saved.scaling).items()}
    if saved.reading and saved.reading.fit:
        yield "dataset.size", saved.reading.shape[-1]


def _list_token_settings(weights: Path) -> Iterator[tuple[str, str]]:
    if not (path := weights.parent / VOCABULARY).is_file():
        return
    saved = read_vocabulary(path)
    if saved.tokenizer or saved.characters:
        yield "dataset.tokenizer", saved.tokenizer or str(path)
    if saved.words or saved.characters:
        # A run's file counts as private, unlike the public text that it may have come from.
        public = read_source_setting(weights, "dataset.preparation")
        yield "dataset.preparation", public if public and Path(public).is_file() else str(path)
