"""Find the weights of `model.initial_weights`, and compare their run with this one."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from math import inf
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf
from torch import Tensor, nn

from fedlocal.config.checkpoint_weights import StoredWeights, read_run_config
from fedlocal.config.image_format import ImageFormat, read_image_format
from fedlocal.config.overrides import format_override_value
from fedlocal.data.pixels import Pixels
from fedlocal.migrations import upgrade
from fedlocal.migrations.settings import list_image_keys
from fedlocal.rounds.metrics import EPSILON
from fedlocal.rounds.privacy.key import describe_open_rounds
from fedlocal.runs.checkpoints.checkpoint import has_checkpoint
from fedlocal.runs.results.model_privacy import Guarantee
from fedlocal.utils.deviations import refuse_deviation
from fedlocal.utils.reading import read_json, wrap_parse_errors
from fedlocal.utils.run_layout import (
    CHECKPOINT,
    IMAGE_FORMAT,
    LEDGER,
    MODEL,
    REQUESTED_STEPS,
    STATE,
    SUMMARY,
)
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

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
# Stands for a key that a model or a dataset does not have.
_ABSENT = object()


def locate_weights(setting: str) -> Path:
    """Return the file that `model.initial_weights` stands for, or an unfinished run's `checkpoint`.

    If a run wrote the weights, the parent of the result is that run's folder.
    """
    path = Path(setting)
    if (path / SUMMARY).is_file():
        return path / MODEL
    return path / CHECKPOINT if has_checkpoint(path / CHECKPOINT) else path


def locate_weights_file(setting: str) -> Path:
    """Return the file that holds the weights of `model.initial_weights`."""
    path = locate_weights(setting)
    return path / STATE if has_checkpoint(path) else path


def read_checkpoint_weights(
    folder: Path, model: nn.Module, load_weights: Callable[[nn.Module, Path], None]
) -> dict[str, Tensor]:
    """Return a complete `state_dict` for a model, with the weights of an unfinished run.

    A checkpoint lacks frozen and personal parameters. If that run had initial weights,
    `load_weights` first loads them into the model.
    """
    stored = StoredWeights.read(folder)
    weights = stored.build_state_dict(model)
    entries = model.state_dict(keep_vars=True).items()
    missing = [key for key, one in entries if key not in weights and isinstance(one, nn.Parameter)]
    source = _get_setting(stored.config, "model.initial_weights")
    if missing and source and Path(source).exists():
        load_weights(model, locate_weights(source))
    elif missing:
        log.warning(
            "the checkpoint of %s has no frozen or personal parameters, such as %s; they start from"
            " this model's initial values",
            folder,
            missing[0],
        )
    return model.state_dict() | weights


def read_checkpoint_guarantee(folder: Path) -> Guarantee | None:
    """Return the privacy guarantee of an unfinished run's weights; None unless it is private."""
    stored = StoredWeights.read(folder)
    last_row = next(reversed(stored.history), {})
    if EPSILON not in last_row:
        return None
    # Only an evaluation records the epsilon, and only the command its delta.
    epsilon, delta = last_row[EPSILON], _get_setting(stored.config, "privacy.delta")
    has_site_noise = (folder / REQUESTED_STEPS).exists()
    caveat = "" if has_site_noise else describe_open_rounds(stored.extensions, last_row["round"])
    return Guarantee(inf, 0.0) if None in (epsilon, delta) else Guarantee(epsilon, delta, caveat)


def check_fits_source_run(
    cfg: DictConfig, image_format: ImageFormat | None, is_stated: bool
) -> None:
    """Refuse initial weights that were trained with other model settings or image preprocessing.

    The settings of the run that trained them are read from the folder of the weights. Also warns if
    the file lacks that run's personalized layers.

    Args:
        cfg: The configuration of this run.
        image_format: The format of this run's images; None for other data.
        is_stated: Whether the user has chosen that format, so that a difference only warns.

    Raises:
        ValueError: The weights do not fit, or a file of that run is damaged.
    """
    weights_file = locate_weights(cfg.model.initial_weights)
    summary = _read_source_summary(weights_file)
    stored = summary.get("config", {})
    if image_format is not None and (path := weights_file.with_name(IMAGE_FORMAT)).exists():
        saved = read_image_format(path)
        change = _describe_changed_image_format(saved, image_format, "image_size" in cfg.model)
        report_mismatch(weights_file, change, is_stated)
    elif image_format is not None:
        keys = list_image_keys(stored, image_format.pretrained)
        report_mismatch(weights_file, _describe_changed_settings(stored, cfg, keys), is_stated)
    report_mismatch(weights_file, _describe_changed_settings(stored, cfg, _MODEL_KEYS))
    if summary.get("own_models") == "parts" and weights_file.name.startswith("model."):
        log.warning(
            "%s holds only the shared layers of its run; the personal layers start from their"
            " untrained values, because %s is not loaded",
            weights_file,
            weights_file.name.replace("model", "personal", 1),
        )


def report_mismatch(weights_file: Path, difference: str, is_stated: bool = False) -> None:
    """Refuse any `difference` from the run of some weights; only warn if the user has chosen it."""
    if difference and is_stated:
        log.warning("%s was trained with %s", weights_file, difference)
    elif difference:
        refuse_deviation("initial_weights", f"{weights_file} was trained with {difference}")


def read_source_setting(weights: Path, key: str) -> Any:
    """Return a setting of the run that wrote some weights; None if it is unknown."""
    return _get_setting(_read_source_summary(weights).get("config", {}), key)


def check_scored_examples(cfg: DictConfig) -> None:
    """Refuse to score clients on examples on which the initial weights may have been trained."""
    weights = cfg.model.initial_weights
    stored = _read_source_summary(locate_weights(weights)).get("config", {}) if weights else {}
    if _get_setting(stored, "dataset") != OmegaConf.to_container(cfg.dataset, resolve=True):
        return
    keys = ("evaluate.clients", "evaluate.client_fraction", "seed", "K")
    if changed := [key for key in keys if _get_setting(stored, key) != OmegaConf.select(cfg, key)]:
        refuse_deviation(
            "seen_examples",
            f"the clients are scored on examples on which {weights} may have been trained, since"
            f" its run had another {changed[0]}; train with the same value, so that they are held"
            " out",
        )


def _read_source_summary(weights: Path) -> dict[str, Any]:
    """Return the summary of the run that wrote some weights; {} if they are in no run folder.

    An unfinished run gives only its `config`.
    """
    if has_checkpoint(weights):
        return {"config": read_run_config(weights.parent)}
    path = weights.with_name(SUMMARY)
    if not (path.is_file() and path.with_name(LEDGER).exists()):
        return {}
    with wrap_parse_errors(path, "the summary of a run"):
        return upgrade("summary", dict(read_json(path)), path)


def _describe_changed_image_format(
    saved_format: ImageFormat, current_format: ImageFormat, can_resize: bool
) -> str:
    """Describe how the image format of some weights differs from this run's; "" if it does not.

    `can_resize` says whether the model has the setting `image_size`.
    """
    size_key = "model.image_size" if can_resize else "dataset.size"
    mismatches = [*_list_image_format_differences(saved_format, current_format, size_key)]
    if not mismatches:
        return ""
    differences, remedies = zip(*mismatches, strict=True)
    advice = " and ".join(remedies)
    if saved_format.pretrained != current_format.pretrained:
        advice = f"model.pretrained={str(saved_format.pretrained).lower()}, as in that run"
    return f"another image format: {'; '.join(differences)}; use {advice}"


def _list_image_format_differences(
    saved_format: ImageFormat, current_format: ImageFormat, size_key: str
) -> Iterator[tuple[str, str]]:
    """Yield (description, remedy) texts for each difference between two image formats.

    Args:
        saved_format: The format on which the initial weights were trained.
        current_format: The format of this run.
        size_key: The config key that sets the image size, to name in the remedy.
    """
    if saved_format.size and current_format.size and saved_format.size != current_format.size:
        before, after = ("x".join(map(str, each.size)) for each in (saved_format, current_format))
        yield f"their size was {before} and is {after}", f"{size_key}={saved_format.size[0]}"
    if (
        saved_format.scaling
        and current_format.scaling
        and not _are_normalizations_close(saved_format.scaling, current_format.scaling)
    ):
        before = _format_image_normalization(saved_format.scaling)
        after = _format_image_normalization(current_format.scaling)
        remedy = (
            "the model.name of that run"
            if current_format.pretrained
            else f"'dataset.normalize={before}'"
        )
        yield f"their scaling was {before} and is {after}", remedy
    if saved_format.transform_input != current_format.transform_input:
        difference = (
            f"transform_input was {saved_format.transform_input}"
            f" and is {current_format.transform_input}"
        )
        yield f"the network's {difference}", "the model of that run"


def _are_normalizations_close(one: Pixels, other: Pixels) -> bool:
    """Return whether two image normalizations have the same mean and std, within 1% of the std.

    A single mean and std apply to all channels.
    """
    first = [*zip(one.mean, one.std, strict=True)] * len(other.mean)
    second = [*zip(other.mean, other.std, strict=True)] * len(one.mean)
    return all(
        max(abs(mean - other_mean), abs(std - other_std)) <= _TOLERANCE * std
        for (mean, std), (other_mean, other_std) in zip(first, second, strict=True)
    )


def _format_image_normalization(scaling: Pixels) -> str:
    """Format an image normalization as "{mean:[...],std:[...]}", for `dataset.normalize=`."""
    channels = [*zip(scaling.mean, scaling.std, strict=True)]
    channels = channels[:1] if len({*channels}) == 1 else channels
    mean, std = (",".join(f"{channel[at]:.4g}" for channel in channels) for at in (0, 1))
    return f"{{mean:[{mean}],std:[{std}]}}"


def _describe_changed_settings(
    saved_config: Mapping[str, Any], cfg: DictConfig, keys: Sequence[str]
) -> str:
    """Describe those of `keys` that differ from the weights' run, with `saved_config`; else "".

    Keys that either run lacks are skipped.
    """
    current = {
        group: OmegaConf.to_container(cfg[group], resolve=True) for group in ("model", "dataset")
    }
    pairs = {
        key: (_get_setting(saved_config, key, _ABSENT), _get_setting(current, key, _ABSENT))
        for key in keys
    }
    changed = {
        key: pair for key, pair in pairs.items() if _ABSENT not in pair and pair[0] != pair[1]
    }
    before, after = (
        " ".join(f"{key}={format_override_value(pair[at])}" for key, pair in changed.items())
        for at in (0, 1)
    )
    return before and f"{before}, but this run has {after}; use the settings of that run"


def _get_setting(config: Mapping[str, Any], key: str, default: Any = None) -> Any:
    """Return the value of a dotted key, or the default if the configuration lacks the key."""
    value: Any = config
    for name in key.split("."):
        if not isinstance(value, Mapping) or name not in value:
            return default
        value = value[name]
    return value
