"""Give a run the preprocessing of its `model.initial_weights`, and refuse inputs that differ."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, NamedTuple

from omegaconf import DictConfig, OmegaConf

from fedlocal.builders.image_format import ImageFormat, read_image_format
from fedlocal.builders.initial_weights import (
    get_setting,
    locate_weights,
    read_source_setting,
    read_source_summary,
)
from fedlocal.data.dataset import Dataset
from fedlocal.data.metadata import Vocabulary, read_vocabulary
from fedlocal.data.pixels import Pixels
from fedlocal.data.tables.machines.agreement import list_encoding_parameters
from fedlocal.data.tables.preparation import read_table_preprocessing
from fedlocal.migrations.settings import list_image_keys
from fedlocal.runs.checkpoints.checkpoint import has_checkpoint
from fedlocal.runs.results.pretrained import check_not_adapter_only
from fedlocal.settings.named_clients import CSV_TARGET
from fedlocal.settings.overrides import format_override_value, select_value
from fedlocal.utils.deviations import is_accepted, refuse_deviation
from fedlocal.utils.files.reading import require_regular_file
from fedlocal.utils.files.run_layout import IMAGE_FORMAT, PREPARATION, VOCABULARY
from fedlocal.utils.flat_config import uses_differential_privacy
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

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
# The setting by which a dataset takes the vocabulary file of a run.
_SETTINGS = {"tokens": "tokenizer", "text": "preparation", "text_csv": "preparation"}
# Settings that change what a built-in model computes, but not the shapes of its tensors.
_MODEL_KEYS = (
    "model.activation",
    "model.groups",
    "model.heads",
    "model.lora.alpha",
    "model.variant",
)
# Scalings count as equal up to this share of the std: measured constants vary with the split.
_TOLERANCE = 0.01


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
    settings = dict[str, Any]()
    if (path := weights.parent / IMAGE_FORMAT).is_file():
        images = read_image_format(path)
        if images.pretrained and images.size:
            settings["model.image_size"] = images.size[0]
        # A pretrained model undoes the dataset's scaling, and applies its own.
        if images.scaling and not cfg.model.get("pretrained"):
            scaling = asdict(images.scaling)
            settings["dataset.normalize"] = {key: [*one] for key, one in scaling.items()}
        if images.reading and images.reading.fit:
            settings["dataset.size"] = images.reading.shape[-1]
    if "tokens" not in stated and (path := weights.parent / VOCABULARY).is_file():
        vocabulary = read_vocabulary(path)
        if vocabulary.tokenizer or vocabulary.characters:
            settings["dataset.tokenizer"] = vocabulary.tokenizer or str(path)
        if vocabulary.words or vocabulary.characters:
            # A run's file counts as private, unlike the public text that it may have come from.
            public = read_source_setting(weights, "dataset.preparation")
            has_public = public and Path(public).is_file()
            settings["dataset.preparation"] = public if has_public else str(path)
    table = None
    if "table" not in stated and (path := weights.parent / PREPARATION).is_file():
        fitted = read_table_preprocessing(path)
        # Only a stated file keeps the split from depending on the labels, as in such a run.
        is_public = read_source_setting(weights, "dataset.preparation") or not fitted.learnt
        if is_public or uses_differential_privacy(cfg):
            settings["dataset.preparation"] = str(path)
        elif cfg.dataset._target_ == CSV_TARGET:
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


def check_data_fits_weights(cfg: DictConfig, dataset: Dataset, stated: Collection[str]) -> None:
    """Refuse initial weights that were trained with other tokens, classes or table preprocessing.

    A difference only warns if the user has chosen its kind, as `Adoption.stated` says.

    Raises:
        FileNotFoundError: The file `model.initial_weights` is missing.
        ValueError: The weights do not fit, are only a PEFT adapter, or have a damaged file.
    """
    weights = locate_weights(cfg.model.initial_weights)
    check_not_adapter_only(weights)
    if not has_checkpoint(weights):
        require_regular_file(weights)
    check_vocabulary(weights, dataset, "tokens" in stated)
    if dataset.preparation is None or not (path := weights.parent / PREPARATION).exists():
        return
    saved, current = (
        [list_encoding_parameters(column) for column in one.columns]
        for one in (read_table_preprocessing(path), dataset.preparation)
    )
    if saved != current:
        difference = (
            "another preprocessing, so the same row gives other inputs in this run;"
            f" dataset.preparation={path} has the same scaling and encoding"
        )
        _report_mismatch(weights, difference, "table" in stated)


def check_model_fits_weights(cfg: DictConfig, images: ImageFormat | None, is_stated: bool) -> None:
    """Refuse initial weights that were trained with other model settings or other `images`.

    Other images only warn if their format `is_stated`.

    Raises:
        ValueError: The weights do not fit, or a file of their run is damaged.
    """
    weights = locate_weights(cfg.model.initial_weights)
    stored = read_source_summary(weights).get("config", {})
    if images is not None and (path := weights.with_name(IMAGE_FORMAT)).exists():
        size_key = "model.image_size" if "image_size" in cfg.model else "dataset.size"
        _report_mismatch(
            weights, _compare_images(read_image_format(path), images, size_key), is_stated
        )
    elif images is not None:
        keys = list_image_keys(stored, images.pretrained)
        _report_mismatch(weights, _compare_settings(stored, cfg, keys), is_stated)
    _report_mismatch(weights, _compare_settings(stored, cfg, _MODEL_KEYS), is_stated=False)


def _report_mismatch(weights: Path, difference: str, is_stated: bool) -> None:
    """Refuse any `difference` from the run of some weights; only warn if the user has chosen it."""
    if difference and is_stated:
        log.warning("%s was trained with %s", weights, difference)
    elif difference:
        refuse_deviation("initial_weights", f"{weights} was trained with {difference}")


def check_vocabulary(weights: Path, dataset: Dataset, is_stated: bool) -> None:
    """Report other tokens or classes than those of the weights; a table has only classes."""
    file, table = weights.parent / VOCABULARY, weights.parent / PREPARATION
    saved = read_vocabulary(file) if file.exists() else None
    if saved is None and table.exists():
        saved = Vocabulary(classes=read_table_preprocessing(table).target.classes or ())
    current = dataset.vocabulary
    if dataset.preparation is not None:
        current = Vocabulary(classes=dataset.preparation.target.classes or ())
    if saved is None and current and (current.characters or current.words):
        log.warning(
            f"{weights} has no {VOCABULARY} next to it, so fedlocal cannot check that its"
            f" {_name_tokens(current)} have the same indices as in this run"
        )
    if saved is None or current is None:
        return
    setting = _SETTINGS.get(dataset.name)
    reuse = f"; dataset.{setting}={file} reuses the indices of that run" if setting else ""
    difference = ""
    if saved.characters and current.characters:
        is_covered = {*current.characters} <= {*saved.characters}
        advice = reuse if is_covered else "; train both runs with the same characters, or on bytes"
        difference = _compare_indices("characters", saved.characters, current.characters, advice)
    elif saved.words and current.words:
        difference = _compare_indices("words", saved.words, current.words, reuse)
    elif (before := _name_tokens(saved)) and (now := _name_tokens(current)):
        if not saved.tokenizer or saved.tokenizer_sha256 != current.tokenizer_sha256:
            remedy = "use the tokenizer of that run"
            difference = f"another vocabulary: {before}, but this run has {now}; {remedy}"
    _report_mismatch(weights, difference, is_stated)
    if saved.classes and current.classes:
        advice = reuse if saved.words and {*current.classes} <= {*saved.classes} else ""
        difference = _compare_indices("classes", saved.classes, current.classes, advice)
        _report_mismatch(weights, difference, is_stated)


def _name_tokens(vocabulary: Vocabulary) -> str:
    """Name the unit of a vocabulary: tokens, characters or words; "" if it has none."""
    if vocabulary.tokenizer:
        return f"tokens of {vocabulary.tokenizer}"
    if vocabulary.characters:
        return "characters"
    return "words" if vocabulary.words else ""


def _compare_indices(kind: str, saved: Sequence[str], current: Sequence[str], advice: str) -> str:
    """Count the renumbered, new and missing entries of a `kind` such as "words"; "" if none is."""
    if [*saved] == [*current]:
        return ""
    index = {name: at for at, name in enumerate(saved)}
    groups = {
        "numbered differently": [one for at, one in enumerate(current) if index.get(one, at) != at],
        "new": [name for name in current if name not in index],
        "missing": sorted(index.keys() - {*current}),
    }
    counts = (f"{len(x):,} {what} (such as {x[0]!r:.40})" for what, x in groups.items() if x)
    return f"other {kind}, so its weights do not fit this run's {kind}: {', '.join(counts)}{advice}"


def _compare_images(saved: ImageFormat, current: ImageFormat, size_key: str) -> str:
    """Describe how two image formats differ, with the remedies; "" if they do not."""
    remedies = dict[str, str]()
    if saved.size and current.size and saved.size != current.size:
        before, after = ("x".join(map(str, each.size)) for each in (saved, current))
        remedies[f"their size was {before} and is {after}"] = f"{size_key}={saved.size[0]}"
    if saved.scaling and current.scaling and not _are_close(saved.scaling, current.scaling):
        before, after = _format_scaling(saved.scaling), _format_scaling(current.scaling)
        remedy = (
            "the model.name of that run" if current.pretrained else f"'dataset.normalize={before}'"
        )
        remedies[f"their scaling was {before} and is {after}"] = remedy
    if saved.transform_input != current.transform_input:
        change = f"was {saved.transform_input} and is {current.transform_input}"
        remedies[f"the network's transform_input {change}"] = "the model of that run"
    advice = " and ".join(remedies.values())
    if saved.pretrained != current.pretrained:
        advice = f"model.pretrained={str(saved.pretrained).lower()}, as in that run"
    return f"another image format: {'; '.join(remedies)}; use {advice}" if remedies else ""


def _are_close(one: Pixels, other: Pixels) -> bool:
    """Return whether two scalings agree; a single mean and std apply to all channels."""
    first = [*zip(one.mean, one.std, strict=True)] * len(other.mean)
    second = [*zip(other.mean, other.std, strict=True)] * len(one.mean)
    return all(
        max(abs(mean - other_mean), abs(std - other_std)) <= _TOLERANCE * std
        for (mean, std), (other_mean, other_std) in zip(first, second, strict=True)
    )


def _format_scaling(scaling: Pixels) -> str:
    """Format a scaling as "{mean:[...],std:[...]}", for `dataset.normalize=`."""
    channels = [*zip(scaling.mean, scaling.std, strict=True)]
    channels = channels[:1] if len({*channels}) == 1 else channels
    mean, std = (",".join(f"{channel[at]:.4g}" for channel in channels) for at in (0, 1))
    return f"{{mean:[{mean}],std:[{std}]}}"


def _compare_settings(saved: Mapping[str, Any], cfg: DictConfig, keys: Sequence[str]) -> str:
    """Describe the `keys` that both runs have with other values; "" if there is none."""
    pairs = {key: (get_setting(saved, key, ...), select_value(cfg, key, ...)) for key in keys}
    changed = {key: pair for key, pair in pairs.items() if ... not in pair and pair[0] != pair[1]}
    before, after = (
        " ".join(f"{key}={format_override_value(pair[at])}" for key, pair in changed.items())
        for at in (0, 1)
    )
    return before and f"{before}, but this run has {after}; use the settings of that run"
