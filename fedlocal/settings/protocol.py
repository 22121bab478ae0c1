"""Find a run's published results in its recipe, and how it deviates from their protocol.

The block `published` of a recipe lists results by the overrides that select them. The protocol of a
result is the recipe with these overrides and no others. docs/reference/recipes.md has the block.
"""

import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict
from typing import Any

from omegaconf import DictConfig, OmegaConf, open_dict

from fedlocal.settings.known_keys import PUBLISHED_RECORD_KEY
from fedlocal.settings.named_clients import DATA_DERIVED_KEY
from fedlocal.settings.overrides import (
    flatten_unresolved,
    format_override_value,
    is_under_any_key,
    parse_override,
    select_value,
)
from fedlocal.settings.unused_settings import find_unused_lr_and_step_settings
from fedlocal.utils.published import PUBLISHED, PublishedResult

# Keys and groups that are no part of a protocol.
_NON_PROTOCOL_KEYS = (
    "seed", "partition.seed", "name", "dataset.root", "dataset.path", "dataset.download", "spill",
    "dataset.stream", "dataset.workers", "accept",
    "device", "deterministic", "accumulate", "runtime", "clock", "tracking", "checkpoint",
    "metrics", "diagnostics", "evaluate.batch_size", "evaluate.train_examples", "baselines",
    "tune", "tune_seeds", "model.adapter_only", "experiment", "hydra", PUBLISHED, DATA_DERIVED_KEY,
)  # fmt: skip
# Keys by which `dataset=npz` differs from the loader of the same images.
_NPZ_KEYS = ("dataset._target_", "dataset.num_classes", "dataset.task")
_IMAGE_AXES = 4
_KEYS = ("recipe", "sources", "deviations", "incomparable", "examples")


def record_paper_comparison(
    cfg: DictConfig, compose: Callable[[tuple[str, ...]], DictConfig]
) -> None:
    """Record in `cfg` which published results this run reproduces, and how its setup differs.

    An experiment file may list a paper's results in a block `published`. The block is replaced by a
    record for this run under `PUBLISHED_RECORD_KEY`. Without such a block nothing changes.

    Args:
        cfg: The configuration of a run; changed in place.
        compose: Composes a configuration from overrides; used to get the paper's settings.

    Raises:
        ValueError: The block is malformed.
    """
    written: Any = OmegaConf.to_container(cfg, resolve=False) if PUBLISHED in cfg.keys() else {}
    if (block := written.get(PUBLISHED)) is None:
        return
    with open_dict(cfg):
        del cfg[PUBLISHED]
    try:
        if not isinstance(block, Mapping) or "sources" not in block:
            raise ValueError("it needs the keys recipe and sources")
        if unknown := [key for key in block if key not in _KEYS]:
            raise ValueError(f"there is no key {unknown[0]}; it has {', '.join(_KEYS)}")
        if not isinstance(block.get("recipe"), str):
            raise ValueError("recipe must be the name of the experiment that defines the protocol")
        for key in (key for key in _KEYS[1:] if not isinstance(block.get(key, []), list)):
            raise ValueError(f"{key} must be a list")
        deviations = [*_list_applicable_deviation_notes(block.get("deviations", ()), cfg)]
        reasons = [*_list_applicable_deviation_notes(block.get("incomparable", ()), cfg)]
        matches = [
            (selector, one)
            for selector, one in _parse_published_results(block["sources"])
            if _config_matches_overrides(selector, cfg)
        ]
    except (TypeError, ValueError) as error:
        raise ValueError(f"the block {PUBLISHED} of the experiment: {error}") from error
    record = {"recipe": block["recipe"], "results": [], "deviations": [], "changed": []}
    if matches:
        # A result that names more settings is the more specific one.
        selector = max((selector for selector, _ in matches), key=len)
        protocol = compose((f"experiment={block['recipe']}", *selector))
        # The shape is that of the recipe's own dataset.
        shape = None if any(x.startswith("dataset") for x in selector) else block.get("examples")
        ours, theirs = (one.hydra.runtime.choices.get("dataset") for one in (cfg, protocol))
        is_npz = ours == "npz" != theirs and len(shape or ()) == _IMAGE_AXES
        record |= {
            "examples": shape,
            "is_npz": is_npz,
            "results": [asdict(one) for other, one in matches if {*other} == {*selector}],
            "deviations": deviations,
            "changed": [*_list_changes_from_paper(cfg, protocol, is_npz)],
        } | ({"incomparable": reasons} if reasons else {})
    with open_dict(cfg):
        cfg[PUBLISHED_RECORD_KEY] = record


def record_changes_from_paper(cfg: DictConfig, overrides: Mapping[str, str]) -> None:
    """Add overrides to the record in `cfg` of how a run differs from the paper it reproduces.

    `overrides` maps each key that was changed after composition to its text "key=value". Keys that
    do not affect the comparison, such as `device`, are skipped. Other runs have no such record.
    """
    if PUBLISHED_RECORD_KEY in cfg.keys():
        added = [
            line for key, line in overrides.items() if not is_under_any_key(key, _NON_PROTOCOL_KEYS)
        ]
        cfg[PUBLISHED_RECORD_KEY].changed = [*cfg[PUBLISHED_RECORD_KEY].changed, *added]


def complete_paper_comparison(
    record: Mapping[str, Any], train_shape: Sequence[int], num_test_examples: int
) -> dict[str, Any]:
    """Check the loaded data against the paper that a run reproduces, and return the final record.

    If the training data have another shape than the paper's, this is added to the list `changed`.

    Args:
        record: The paper's results and the run's differences from its setup, as far as the
            configuration shows them.
        train_shape: Shape of the run's training inputs, [n, ...].
        num_test_examples: Size of the test set; recorded if the images come from an npz file.
    """
    complete = dict(record)
    expected = complete.pop("examples", None)
    is_npz = complete.pop("is_npz", False)
    if expected is None or any(one.startswith("dataset") for one in record["changed"]):
        return complete
    if [*train_shape] != expected:
        other = f"the training examples ({[*train_shape]} in place of {expected})"
        return complete | {"changed": [other, *record["changed"]]}
    return complete | ({"npz_test_examples": num_test_examples} if is_npz else {})


def _parse_published_results(sources: Sequence[Any]) -> Iterator[tuple[list[str], PublishedResult]]:
    """Parse the results of papers that an experiment file lists under `published.sources`.

    Yields:
        The overrides that a result belongs to, such as ["strategy=fedavg"], and the result.
    """
    for source in sources:
        if not isinstance(source, dict) or not isinstance(source.get("results"), dict):
            raise ValueError("each source needs results, such as {strategy=fedavg: 68.2}")
        metadata = {key: value for key, value in source.items() if key != "results"}
        for selector, value in source["results"].items():
            numbers = value if isinstance(value, list) else [value]
            if len(numbers) not in (1, 2):
                raise ValueError(f"a result is a number or [mean, deviation], got {value}")
            named = dict(zip(("value", "std"), numbers, strict=False))
            yield shlex.split(str(selector)), PublishedResult(**named, **metadata)


def _list_applicable_deviation_notes(entries: Sequence[Any], cfg: DictConfig) -> Iterator[str]:
    """Yield the experiment's notes on differences from its paper that apply to the run `cfg`.

    An entry is either a text, which always applies, or {overrides: text}, which applies only if
    `cfg` has the values of these overrides.
    """
    for entry in entries:
        if not isinstance(entry, dict):
            yield str(entry)
            continue
        for selector, text in entry.items():
            if "=" not in str(selector):
                # A sentence with a colon.
                yield f"{selector}: {text}"
            elif _config_matches_overrides(shlex.split(str(selector)), cfg):
                yield str(text)


def _config_matches_overrides(overrides: Sequence[str], cfg: DictConfig) -> bool:
    """Return whether a configuration has all the values that these overrides specify."""
    choices = cfg.hydra.runtime.choices
    return all(
        (choices.get(one.key_or_group) or select_value(cfg, one.key_or_group)) == one.value()
        for one in map(parse_override, overrides)
    )


def _list_changes_from_paper(cfg: DictConfig, paper: DictConfig, is_npz: bool) -> Iterator[str]:
    """Yield "key=value" for each setting in which a run differs from the paper it reproduces.

    If the run `is_npz`, it reads the paper's images from such a file, which is no change.
    """
    ignored = [*_NON_PROTOCOL_KEYS, *find_unused_lr_and_step_settings(cfg)]
    if is_npz:
        # A key that only one of the two loaders has counts only if the run sets it.
        unshared = (f"dataset.{key}" for key in map(str, {*paper.dataset} ^ {*cfg.dataset}))
        ignored += [*_NPZ_KEYS, *(key for key in unshared if not select_value(cfg, key))]
    choices, paper_choices = cfg.hydra.runtime.choices, paper.hydra.runtime.choices
    for group in dict.fromkeys([*choices, *paper_choices]):
        is_free = "@" in group or group.partition("/")[0] in _NON_PROTOCOL_KEYS
        is_free = is_free or (is_npz and group == "dataset")
        if not is_free and choices.get(group) != paper_choices.get(group):
            ignored.append(group)
            yield f"{group}={choices.get(group) or 'null'}"
    # As written, so that a changed key is named without the keys that refer to it.
    written, paper_written = flatten_unresolved(cfg), flatten_unresolved(paper)
    for key in paper_written | written:
        if not is_under_any_key(key, ignored) and written.get(key) != paper_written.get(key):
            if (value := select_value(cfg, key)) != select_value(paper, key):
                yield f"{key}={format_override_value(value)}"
