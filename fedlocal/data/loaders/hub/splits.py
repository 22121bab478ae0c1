"""Find the files of each Hugging Face split, and choose the training and test splits.

Files belong to splits by the rules of `datasets.load_dataset`, which are written out here: a run
then has the same splits with every version of that package, and nothing is fetched or executed.
`path` is the dataset's folder, and `relative_paths` are its data files, relative to that folder.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from glob import glob
from pathlib import Path
from typing import Any

from fedlocal.data.split_names import SPLIT_NAMES, list_named_splits, parse_split_name
from fedlocal.utils.deviations import refuse_deviation
from fedlocal.utils.files.reading import read_text, wrap_parse_errors
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

_SHARD_NAME_PATTERN = re.compile(r"(\w+(?:\.\w+)*)-\d{5}-of-\d{5}.*")


def assign_files_to_splits(
    path: Path, files: Sequence[Path], subset: str | None = None
) -> dict[str, list[Path]]:
    """Group the data files of a local Hugging Face dataset by split name.

    The splits come from the dataset card (README.md), or else from file and folder names. `subset`
    is a configuration that the card declares; None for the default one.

    Raises:
        ValueError: A split in several folders, a file in two splits, several configurations, or no
            files of `subset`.
    """
    names = [file.relative_to(path) for file in files]
    splits = _read_dataset_card_splits(path, names, subset)
    if not splits and subset not in (None, "default"):
        raise ValueError(
            f"{path} has no files of the subset {subset}; check dataset.subset, or add"
            " dataset.download=true"
        )
    splits = splits or _infer_splits(path, names)
    for split_files in splits.values():
        # A name such as train-00000-of-00004 announces the number of shards.
        matches = (
            re.fullmatch(r"(.*)-\d{5}-of-(\d{5})\D.*", one.as_posix()) for one in split_files
        )
        for (stem, total), count in Counter(each.groups() for each in matches if each).items():
            if count < int(total):
                refuse_partial_data(path, f"has only {count} of the {int(total)} shards of {stem}")
    return {split: [path / name for name in split_files] for split, split_files in splits.items()}


def check_example_count(path: Path, subset: str | None, count: int) -> None:
    """Refuse a folder with fewer examples than its card gives for `subset`, or for any subset."""
    with wrap_parse_errors(path / "README.md", "the card of a dataset"):
        infos = _read_card(path).get("dataset_info") or []
        totals = {
            info.get("config_name", "default"): sum(
                int(split.get("num_examples", 0)) for split in info.get("splits", ())
            )
            for info in (infos if isinstance(infos, list) else [infos])
        }
    expected = totals.get(subset) or min(totals.values(), default=0)
    if count < expected:
        refuse_partial_data(path, f"has {count:,} of the {expected:,} examples in its README.md")


def refuse_partial_data(path: Path, problem: str) -> None:
    """Refuse a folder that lacks a part of its dataset, unless the user accepts that."""
    refuse_deviation("partial_data", f"{path} {problem}; download it again")


def _read_card(path: Path) -> dict[str, Any]:
    """Return the YAML header of a folder's README.md; {} if it has none."""
    import yaml

    card = path / "README.md"
    head = re.match(r"\s*---\n(.*?)\n---", read_text(card), re.DOTALL) if card.is_file() else None
    return (head and yaml.safe_load(head[1])) or {}


def _infer_splits(path: Path, relative_paths: Sequence[Path]) -> dict[str, list[Path]]:
    """Group data files into splits by words such as "train" or "test" in their paths.

    Raises:
        ValueError: A split is spread over several folders, or a file matches two splits.
    """
    # Shards such as SPLIT-00000-of-00002.parquet count only in data/, unless all files are shards
    # in one folder. That is the layout of a single Hub configuration, whose card is one level up.
    shards = {
        name: found[1]
        for name in relative_paths
        if (found := _SHARD_NAME_PATTERN.fullmatch(name.name))
    }
    if len(shards) != len(relative_paths) or len({name.parent for name in relative_paths}) != 1:
        shards = {name: split for name, split in shards.items() if name.parent == Path("data")}
    splits = _group_by_split(shards) or _group_by_split_word(path, relative_paths)
    used = {name for split_files in splits.values() for name in split_files}
    # Remaining files form splits that are chosen automatically only if no other split exists.
    splits |= _group_by_split(
        {name: f"./{_strip_shard_number(name)}" for name in relative_paths if name not in used}
    )
    for split, split_files in splits.items():
        folders = sorted({str(path / name.parent) for name in split_files})
        if len(folders) > 1:
            raise ValueError(
                f"the split {split} is in {' and '.join(folders[:2])}; give one of the folders"
            )
        if len({*map(_strip_shard_number, split_files)}) > 1:
            log.warning(
                "%s: the split %s joins the files %s", path, split, _format_paths(split_files)
            )
    return splits


def _group_by_split(split_by_file: Mapping[Path, str]) -> dict[str, list[Path]]:
    """Invert a mapping from file to split name into the list of files of each split."""
    splits = defaultdict[str, list[Path]](list)
    for name, split in split_by_file.items():
        splits[split].append(name)
    return dict(splits)


def _strip_shard_number(name: Path) -> str:
    """Return a file's path without its extension and shard number, such as `-00000-of-00004`."""
    return re.sub(r"(-\d{5}-of-\d{5}.*|\b\d+)$", "", name.with_suffix("").as_posix())


def _format_paths(paths: Sequence[Path]) -> str:
    """Join the first five paths for a message, and count the rest."""
    return ", ".join(map(str, paths[:5])) + f" and {len(paths) - 5} more" * (len(paths) > 5)


def _read_dataset_card_splits(
    path: Path, relative_paths: Sequence[Path], subset: str | None
) -> dict[str, list[Path]]:
    """Return the files of each split that the dataset card (README.md) declares; {} if none.

    A `subset` of None takes the card's default configuration, or the only one with files.

    Raises:
        ValueError: The card is malformed, or several configurations could be meant.
    """
    card = path / "README.md"
    with wrap_parse_errors(card, "the card of a dataset"):
        configs = _read_card(path).get("configs", [])
        splits_by_config = {
            each["config_name"]: _match_card_config_files(path, each, relative_paths)
            for each in configs
        }
        marked_defaults = [each["config_name"] for each in configs if each.get("default")]
    present = [
        config
        for config, splits in splits_by_config.items()
        if any(splits.values()) and subset in (None, config)
    ]
    defaults = [config for config in (*marked_defaults, "default") if config in present]
    candidates = defaults[:1] or present
    if len(candidates) > 1:
        raise ValueError(
            f"{card} has the configurations {', '.join(map(str, candidates))}; give one of the"
            " folders, or dataset.subset with dataset.repo"
        )
    if candidates and not (defaults or subset) and len(splits_by_config) > 1:
        log.warning(
            "%s: reading the subset %s, the only one whose files are there", path, *candidates
        )
    splits = splits_by_config[candidates[0]] if candidates else {}
    if absent := [split for split, files in splits.items() if not files]:
        refuse_partial_data(path, f"has no file of the split {absent[0]} in its README.md")
    splits = {split: files for split, files in splits.items() if files}
    used = {name for split_files in splits.values() for name in split_files}
    if splits and (others := [name for name in relative_paths if name not in used]):
        log.warning(
            "%s: not used, as README.md assigns them to no split: %s", path, _format_paths(others)
        )
    return splits


def _match_card_config_files(
    path: Path, config: Mapping[str, Any], relative_paths: Sequence[Path]
) -> dict[str, list[Path]]:
    """Return the files of each split that an entry of `configs` in a dataset card declares.

    Its `data_files` are glob patterns of the split "train", or named splits with patterns.
    """
    data_files = config.get("data_files", [])
    splits = defaultdict[str, list[Path]](list)
    for entry in [data_files] if isinstance(data_files, str) else data_files:
        if isinstance(entry, str):
            split = "train"
            patterns = entry
        else:
            split = entry["split"]
            patterns = entry["path"]
        for pattern in [patterns] if isinstance(patterns, str) else patterns:
            data_dir = path / config.get("data_dir", "")
            matches = {data_dir / name for name in glob(pattern, root_dir=data_dir, recursive=True)}
            splits[str(split)] += [name for name in relative_paths if path / name in matches]
    return splits


def _group_by_split_word(path: Path, relative_paths: Sequence[Path]) -> dict[str, list[Path]]:
    """Group files into "train", "test" and "validation" by words such as "dev" in their paths.

    Folder names decide, unless the file names distinguish more splits. Files without such a word
    are left out; if none has one, all are "train".

    Raises:
        ValueError: A name matches two splits.
    """
    by_folder = {name: list_named_splits(name.parent.as_posix()) for name in relative_paths}
    by_file = {name: list_named_splits(name.name) for name in relative_paths}
    roles_by_file = max(by_folder, by_file, key=lambda each: len({*each.values()} - {()}))
    for name, roles in roles_by_file.items():
        if len(roles) > 1:
            raise ValueError(
                f"{path}: {name} has a name that matches the splits {' and '.join(roles)}; rename"
                " it"
            )
    splits = _group_by_split({name: roles[0] for name, roles in roles_by_file.items() if roles})
    return splits or {"train": [*relative_paths]}


def find_candidate_splits(splits: Collection[str], role: str) -> list[str]:
    """Return the names of the splits that could serve as `role`: "train", "test" or "validation".

    A split with a standard name is returned alone. Otherwise every split whose name contains a
    standard name is a candidate.

    >>> find_candidate_splits(["train", "train_extra"], "train")
    ['train']
    >>> find_candidate_splits(["test_a", "test_b"], "test")
    ['test_a', 'test_b']
    """
    standard_names = [name for name in SPLIT_NAMES[role] if name in splits]
    named_splits = [name for name in splits if not name.startswith("./")]
    return standard_names[:1] or [
        one for one in named_splits if parse_split_name(one).split == role
    ]


def choose_splits(
    path: Path,
    splits: Collection[str],
    labeled_splits: Collection[str],
    requested: Mapping[str, str],
) -> list[str]:
    """Return the names of the training split, and then of any test and validation splits.

    Args:
        path: The folder, for messages.
        splits: Names of all splits.
        labeled_splits: Names of the splits with targets.
        requested: The splits that the user has chosen, keyed by "train", "test" or "validation".

    Raises:
        ValueError: The splits are ambiguous, or the user's choice cannot be used.
    """
    for role, name in requested.items():
        if name not in labeled_splits or [*requested.values()].count(name) > 1:
            raise ValueError(
                f"{path}: dataset.{role}_split={name} must be a split with targets and no other"
                f" use; the splits with targets are {', '.join(labeled_splits) or 'none'}"
            )
    if len(splits) == 1:
        return [*splits]
    unassigned = [name for name in labeled_splits if name not in requested.values()]
    candidates = {role: find_candidate_splits(unassigned, role) for role in SPLIT_NAMES}
    candidates |= {role: [name] for role, name in requested.items()}
    if "validation" not in requested:
        if not candidates["test"]:
            candidates |= {"test": candidates["validation"], "validation": []}
        elif parse_split_name(candidates["test"][0]).split == "validation":
            # validation_mismatched is a second test set in addition to validation_matched.
            candidates["validation"] = []
    needed = ("train", "test") if candidates["validation"] else ("train",)
    missing_settings = [
        f"dataset.{role}_split={' or '.join(names or unassigned) or 'NAME'}"
        for role, names in candidates.items()
        if len(names) > 1 or (role in needed and not names)
    ]
    if missing_settings:
        raise ValueError(
            f"{path}: the splits are {', '.join(splits)}; choose {', '.join(missing_settings)}"
        )
    return [name for names in candidates.values() for name in names]
