"""Load the splits of a repository on the Hugging Face Hub, or of its cached copy."""

import logging
import re
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any

from fedlocal.data.loaders.class_lists import find_conflicting_label_columns, read_parquet_hf_schema
from fedlocal.data.loaders.hub.folders import list_json_and_csv_files, list_parquet_files
from fedlocal.data.loaders.hub.splits import refuse_partial_data
from fedlocal.utils.deviations import refuse_deviation
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

_REPO_NAME_PATTERN = re.compile(r"\w[\w.-]*/\w[\w.-]*")
# The Hub's client raises these for a failed connection, in whichever HTTP library it uses.
_CONNECTION_ERROR_PATTERN = re.compile(
    r"LocalEntryNotFound|OfflineMode|Connect\w*Error|Timeout|ProxyError"
)
_LOCAL_COPY_ADVICE = "give a local copy as dataset.path"


def load_hub_splits(
    repo: str,
    subset: str | None,
    revision: str | None,
    download: bool,
    read_folder: Callable[[Path], dict[str, Any]],
    match_classes_by_name: bool = False,
) -> dict[str, Any]:
    """Load a dataset from the Hugging Face Hub or its cache, and log which commit was loaded.

    Args:
        repo: ORG/NAME.
        subset: Name of a configuration; None for the default one.
        revision: A branch, tag or commit; None for the latest version.
        download: False reads only the caches, and opens no connection.
        read_folder: Reads the repository's files where `hf download` has put them, if `datasets`
            has no copy of its own.
        match_classes_by_name: Whether to reread the files with `read_folder` if shards have
            different class lists, so that classes are matched by name. False refuses them.

    Returns:
        A `datasets.Dataset` for each split name.

    Raises:
        OSError: The data are not cached, and they may not or cannot be downloaded.
        ValueError: No such repository, subset or revision, or files that cannot be read.
    """
    # `load_dataset` would read such a path instead of the repository.
    if Path(repo).expanduser().exists():
        raise ValueError(
            f"{repo} is a local path, which hides the repository of that name; set"
            f" dataset.path={repo} to read it, or run the command in another folder"
        )
    if not _REPO_NAME_PATTERN.fullmatch(repo):
        raise ValueError(f"dataset.repo must be ORG/NAME, such as ylecun/mnist, got {repo!r}")
    try:
        splits, commit = _load_splits_and_commit(repo, subset, revision, download)
    except OSError, ValueError:
        # A failed download leaves a part of the files.
        snapshot = None if download else _find_cached_snapshot(repo, revision)
        if snapshot is None:
            raise
        _check_snapshot(repo, snapshot)
        log.warning("%s: commit %s, from %s", repo, snapshot.name, snapshot.parents[1])
        return read_folder(snapshot)
    snapshot = _find_cached_snapshot(repo, commit) if commit else None
    if snapshot and _has_class_conflicts(snapshot):
        if match_classes_by_name:
            return read_folder(snapshot)
        refuse_deviation(
            "class_lists",
            f"{repo}: its files have different class lists, but are joined by number; choose"
            " another dataset.revision",
        )
    return splits


def find_revision_folder(repo_cache_folder: Path, revision: str | None = None) -> Path | None:
    """Return the folder with one revision's files in the Hugging Face cache; None if not found.

    Args:
        repo_cache_folder: The repository's cache folder, `datasets--ORG--NAME`.
        revision: A branch, a tag, or at least 7 characters of a commit hash. None means `main`, or
            the only cached revision if `main` is unknown.
    """
    ref = repo_cache_folder / "refs" / (revision or "main")
    commit = ref.read_text(encoding="utf-8").strip() if ref.is_file() else revision or ""
    snapshots = [
        one for one in repo_cache_folder.glob("snapshots/*") if one.name.startswith(commit)
    ]
    is_named = len(commit) >= 7 or revision is None
    return snapshots[0] if len(snapshots) == 1 and is_named else None


def _find_cached_snapshot(repo: str, revision: str | None) -> Path | None:
    """Return the folder in the local Hugging Face cache that holds a revision of `repo`.

    The result is None if the revision is not cached, or has no Parquet, JSON or CSV data files.
    """
    from huggingface_hub import constants

    root = Path(constants.HF_HUB_CACHE, f"datasets--{repo.replace('/', '--')}")
    snapshot = find_revision_folder(root, revision)
    if snapshot and (list_parquet_files(snapshot) or list_json_and_csv_files(snapshot)):
        return snapshot
    return None


def _check_snapshot(repo: str, snapshot: Path) -> None:
    """Refuse a cached copy whose folders of data lack a file, if the cache has the Hub's list."""
    from huggingface_hub import snapshot_download

    files = chain(list_parquet_files(snapshot), *list_json_and_csv_files(snapshot))
    patterns = {
        file.with_name(f"*{file.suffix}").relative_to(snapshot).as_posix() for file in files
    }
    try:
        snapshot_download(
            repo,
            repo_type="dataset",
            revision=snapshot.name,
            allow_patterns=[*patterns],
            local_files_only=True,
        )
    except OSError as error:
        refuse_partial_data(snapshot, f"is not whole ({str(error)[:200]})")


def _has_class_conflicts(snapshot: Path) -> bool:
    """Return whether Parquet files within one folder of a snapshot have different class lists.

    Folders are not compared with each other, since each subset may have different classes.
    """
    features = defaultdict[Path, list[Any]](list)
    for file in list_parquet_files(snapshot):
        # `datasets` has read all files that are needed.
        with suppress(OSError, ValueError):
            features[file.parent].append(read_parquet_hf_schema(file))
    return any(map(find_conflicting_label_columns, features.values()))


def _load_splits_and_commit(
    repo: str, subset: str | None, revision: str | None, download: bool
) -> tuple[dict[str, Any], str | None]:
    """Return the splits that `load_dataset` gives, and their commit if it is known."""
    from datasets import config, load_dataset

    # Suppress the libraries' retry and cache messages.
    levels = {one: one.level for one in map(logging.getLogger, ("datasets", "huggingface_hub"))}
    for logger in levels:
        logger.setLevel(logging.ERROR)
    # `datasets` reads the variable HF_HUB_OFFLINE only on import.
    was_offline = config.HF_HUB_OFFLINE
    config.HF_HUB_OFFLINE = was_offline or not download
    try:
        loaded: Any = load_dataset(repo, name=subset, revision=revision)
    except Exception as error:
        raise _translate_load_error(error, repo, download) from error
    finally:
        config.HF_HUB_OFFLINE = was_offline
        for logger, level in levels.items():
            logger.setLevel(level)
    splits = {str(name): part for name, part in loaded.items()}
    first = next(iter(splits.values()))
    # The cache has a folder for each commit.
    commit = Path(first.cache_files[0]["filename"]).parent.name if first.cache_files else None
    if revision is not None and commit is not None:
        _check_revision(repo, revision, commit, download)
    log.warning("%s: subset %s, commit %s", repo, first.config_name, commit or "unknown")
    return splits, commit


def _check_revision(repo: str, revision: str, commit: str, download: bool) -> None:
    """Raise ValueError unless the loaded `commit` is known to be the requested `revision`.

    Without access to the Hub, `datasets` loads the newest cached version.
    """
    from huggingface_hub import try_to_load_from_cache

    card = try_to_load_from_cache(repo, "README.md", revision=revision, repo_type="dataset")
    if isinstance(card, str):
        is_same = Path(card).parent.name == commit
    else:
        is_same = len(revision) >= 7 and commit.startswith(revision)
    if not is_same:
        fix = "check the name and the network" if download else "add dataset.download=true"
        raise ValueError(
            f"{repo}: the cached copy is commit {commit}, which is not known to be"
            f" dataset.revision={revision}; {fix}, or give that commit as the revision"
        )


def _translate_load_error(error: Exception, repo: str, download: bool) -> Exception:
    """Return an exception that suggests a remedy for an error of `datasets.load_dataset`."""
    from datasets.exceptions import DatasetNotFoundError

    reason = " ".join(str(error).split())[:300] or type(error).__name__
    if isinstance(error, DatasetNotFoundError):
        return ValueError(
            f"{reason.rstrip('.')}; check dataset.repo and dataset.revision, and set HF_TOKEN for"
            " private or gated data"
        )
    # `datasets` wraps some failed connections in a FileNotFoundError that names them.
    if _CONNECTION_ERROR_PATTERN.search(f"{type(error).__name__} {error}"):
        if download:
            return ConnectionError(
                f"{repo} cannot be downloaded, because the Hugging Face Hub cannot be reached;"
                " check the network and HF_HUB_OFFLINE, read a cached copy with"
                f" dataset.download=false, or {_LOCAL_COPY_ADVICE}"
            )
        return FileNotFoundError(
            f"{repo} is not in the Hugging Face cache; add dataset.download=true,"
            f" or {_LOCAL_COPY_ADVICE}"
        )
    fixes = list[str]()
    if "config" in reason.lower():
        fixes.append("set dataset.subset=NAME")
    if not download:
        fixes.append("add dataset.download=true")
    return ValueError(f"cannot load {repo} ({reason}); {', or '.join(fixes) or _LOCAL_COPY_ADVICE}")
