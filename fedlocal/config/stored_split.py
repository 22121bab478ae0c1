"""Reproduce the data split that a user's data function gave a run of an earlier release.

Before 0.8, the rows could depend on the run's seed and on the earlier jobs of a sweep, and no file
says how. The first resume therefore tries each possibility against the stored digests.
"""

import json
from collections.abc import Iterator
from contextlib import suppress
from copy import deepcopy
from dataclasses import asdict, replace
from enum import IntEnum
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from omegaconf import DictConfig, open_dict

from fedlocal.config.arguments import format_override_value
from fedlocal.config.build import build
from fedlocal.config.data_function import (
    REPLAY_KEY,
    Replay,
    has_custom_dataset_loader,
    silence_warnings,
)
from fedlocal.config.errors import ConfigError
from fedlocal.config.job import Job
from fedlocal.config.partitions_used import digest, label_histogram, load_npz
from fedlocal.data.lazy.prefetch import prefetch_worker_scope
from fedlocal.runs.checkpoints.checkpoint import has_checkpoint, load_checkpoint
from fedlocal.runs.checkpoints.fingerprint import Identity, digest_array_contents
from fedlocal.runs.checkpoints.legacy_data import list_legacy_seeding_bugs
from fedlocal.runs.method_trainer import create_trainer
from fedlocal.utils.formats import check_format_version, parse_major_minor
from fedlocal.utils.reading import FileRefused, read_json, wrap_parse_errors
from fedlocal.utils.run_layout import CHECKPOINT, ORIGIN, PARTITION, SPLIT, SUMMARY, SWEEP
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Settings with which a run is built in this process alone, and records nothing.
UNRECORDED = {
    "spill": None,
    "callbacks": {},
    "tracking": {"_target_": "fedlocal.tracking.NoTracker"},
    "runtime": {"_target_": "fedlocal.runtime.Loop"},
}


def restore_data_split(cfg: DictConfig, folder: Path) -> list[str]:
    """Change `cfg` so that a resumed run gets its original data split from a user's loader.

    Before release 0.8, the split could depend on the run's seed and on earlier jobs of a sweep.
    This finds the loader calls that reproduce the data of the run in `folder`. If there are none,
    `cfg` stays unchanged, and resuming later fails on the changed data.

    Returns:
        The change as overrides; [] if nothing was changed.

    Raises:
        ConfigError: A file of the run is damaged.
    """
    has_rounds = has_checkpoint(folder / CHECKPOINT) or (folder / SUMMARY).is_file()
    if not (
        has_rounds and (folder / ORIGIN).is_file() and has_custom_dataset_loader(cfg.get("dataset"))
    ):
        return []
    try:
        replay = (
            _read_legacy_loader_setup(folder)
            if (folder / SPLIT).exists()
            else _find_legacy_loader_setup(cfg, folder)
        )
    except FileRefused as error:
        raise ConfigError(str(error)) from error
    if replay is None:
        return []
    with open_dict(cfg.dataset):
        cfg.dataset[REPLAY_KEY] = plain = asdict(replay) | {"earlier": [*replay.earlier]}
    return [f"dataset.{REPLAY_KEY}={format_override_value(plain)}"]


def is_partition_unchanged(job: Job, folder: Path) -> bool:
    """Return whether the job's partition equals the one saved in the run folder `folder`.

    Each client's example indices are compared, and its class counts if they were saved.
    """
    path = folder / PARTITION
    with wrap_parse_errors(path, "a partition", "run again in another folder"):
        if digest(load_npz(path)) != digest(job.partition):
            return False
        with np.load(path, allow_pickle=False) as arrays:
            counts = arrays.get("label_histogram")
    return counts is None or np.array_equal(counts, label_histogram(job.partition, job.labels))


def _read_legacy_loader_setup(folder: Path) -> Replay | None:
    """Read from a run's `split.json` how to call the user's loader to get the run's data split.

    Returns None if the loader needs no special treatment, as in runs of the current release.
    """
    with wrap_parse_errors(
        folder / SPLIT, "the record of a split", "remove it to let the run find its rows"
    ):
        record = json.loads((folder / SPLIT).read_bytes())
        check_format_version(folder / SPLIT, record["format"])
        return None if record["replay"] is None else Replay(**record["replay"])


class _MatchLevel(IntEnum):
    """How closely reloaded data match those of the run that is being resumed.

    Attributes:
        NOTHING: The data differ, or could not be loaded.
        PARTITION: The clients' example indices and class counts match; no more can be compared.
        TARGETS: The targets match, but the streamed inputs may differ.
        EXAMPLES: The hash of all data matches.
    """

    NOTHING = 0
    # The stored digest is missing, or covers transforms that cannot be repeated.
    PARTITION = 1
    # The inputs are streamed, and a file may have been replaced.
    TARGETS = 2
    EXAMPLES = 3


class _ReloadResult(NamedTuple):
    """The result of one attempt to rebuild the data of a stored run.

    Attributes:
        match: How closely the rebuilt data match the stored run.
        targets: Digest of the rebuilt training targets.
        data: Digest of all rebuilt data.
    """

    match: _MatchLevel
    targets: str = ""
    data: str = ""


class _StoredRun:
    """A saved run that is being resumed, against whose data hashes reloaded data are checked."""

    def __init__(self, cfg: DictConfig, folder: Path) -> None:
        self._cfg = cfg
        self._folder = folder
        self._identity: Identity | None = None

    def compare(self, replay: Replay | None) -> _ReloadResult:
        """Rebuild the data with `replay`, or normally for None; compare with the stored run."""
        cfg = deepcopy(self._cfg)
        with open_dict(cfg):
            cfg.update(UNRECORDED)
            cfg.dataset[REPLAY_KEY] = replay and asdict(replay)
        with silence_warnings(), prefetch_worker_scope():
            try:
                job = build(cfg)
            except ConfigError:
                # Other rows may not fit the settings. Any other error occurs again in the run.
                return _ReloadResult(_MatchLevel.NOTHING)
            match, data = self._compare_data(job)
            return _ReloadResult(match, digest_array_contents(job.simulation.clients.y), data)

    def _compare_data(self, job: Job) -> tuple[_MatchLevel, str]:
        """Return how closely a job's data match the stored run, and the digest of these data."""
        if (saved := self._read_identity()) is None:
            with wrap_parse_errors(self._folder / SUMMARY, "the summary of a run"):
                stored = read_json(self._folder / SUMMARY).get("data_sha256")
            # A finished run that cannot be compared is left as it is.
            data = stored and job.compute_data_digest() if job.compute_data_digest else stored
            return _MatchLevel.EXAMPLES if data == stored else _MatchLevel.NOTHING, data
        current = create_trainer(job.simulation).identify(saved)
        if current.data == saved.data:
            return _MatchLevel.EXAMPLES, current.data
        if not saved.data or list_legacy_seeding_bugs(job.simulation, saved, current):
            is_same = is_partition_unchanged(job, self._folder)
            return _MatchLevel.PARTITION if is_same else _MatchLevel.NOTHING, current.data
        return _MatchLevel.TARGETS if current.has_same_split(
            saved
        ) else _MatchLevel.NOTHING, current.data

    def _read_identity(self) -> Identity | None:
        """Return the cached fingerprint from the run's checkpoint; None without a checkpoint.

        Call this after a build, which imports the classes of the checkpoint's states.
        """
        if self._identity is None:
            saved = load_checkpoint(self._folder / CHECKPOINT, torch.device("cpu"), True)
            self._identity = saved.identity if saved else None
        return self._identity


def _find_legacy_loader_setup(cfg: DictConfig, folder: Path) -> Replay | None:
    """Find how to call the user's loader so that it gives the data split of the run in `folder`.

    The search tries the seeding of older releases, and repeats the loader calls of earlier sweep
    jobs. Returns None if a normal call already gives the split, or if there is no unique match.
    """
    run = _StoredRun(cfg, folder)
    ordinary = run.compare(None)
    if ordinary.match is _MatchLevel.EXAMPLES:
        return None
    candidates = dict[str, Replay]()
    for replay, trial in _try_legacy_loader_setups(run, folder):
        if trial.match is _MatchLevel.EXAMPLES:
            candidates = {trial.targets: replay}
            break
        if trial.match is not _MatchLevel.NOTHING:
            candidates.setdefault(trial.targets, replay)
    if len(candidates) != 1:
        return None
    [(targets, replay)] = candidates.items()
    if targets != ordinary.targets:
        log.warning(
            "%s keeps the rows with which it began; new runs and jobs get another split from %s,"
            " so run again in a new folder to compare them",
            folder,
            cfg.dataset._target_,
        )
    return replay


def _try_legacy_loader_setups(
    run: _StoredRun, folder: Path
) -> Iterator[tuple[Replay, _ReloadResult]]:
    """Reload the data of the saved run in `folder` in each way that an older release may have.

    The candidates differ in how the user's loader is seeded, and in which calls of earlier sweep
    jobs precede it. Candidates whose split depends on an unknown random state are skipped.

    Yields:
        The candidate, and how closely its data match those of `run`.
    """
    with wrap_parse_errors(folder / ORIGIN, "the origin of a run", "run again in another folder"):
        origin = read_json(folder / ORIGIN)
        release = parse_major_minor(origin["versions"]["fedlocal"])
        histories = _list_possible_prior_loader_calls(folder, origin["config"]["dataset"])
    # A resume replaces the origin before it replaces the checkpoint.
    for name in ("0.6",) if release < (0, 7) else ("0.7", "0.6"):
        first = None
        for earlier in histories:
            replay = Replay(name, earlier)
            trial = run.compare(replay)
            if trial == first:
                # Earlier jobs make no difference.
                break
            first = first or trial
            if trial.match is _MatchLevel.PARTITION:
                replay = replace(replay, redraws=True)
                trial = run.compare(replay)
            if trial.match is not _MatchLevel.EXAMPLES and (trial.match or not earlier):
                if run.compare(replace(replay, seed=1)).targets != trial.targets:
                    # No seed has fixed the split.
                    break
            yield replay, trial


def _list_possible_prior_loader_calls(
    folder: Path, dataset_settings: dict[str, Any]
) -> list[list[dict[str, Any]]]:
    """List which calls of the user's loader may have preceded a sweep job's call in its process.

    Earlier calls can change the random state, and so the job's data split.

    Args:
        folder: The job's output folder; its sibling folders hold the other jobs.
        dataset_settings: The job's dataset settings.

    Returns:
        The candidate sequences of calls, likeliest first. A call is given by its dataset settings.
    """
    siblings = [path.parent for path in folder.parent.glob(f"*/{ORIGIN}")]
    if folder.name.isdecimal():
        siblings = [folder.parent / str(number) for number in range(int(folder.name))]
    elif not (folder.parent / SWEEP).is_file():
        siblings = []
    calls = list[dict[str, Any]]()
    for sibling in siblings:
        # A job may have failed after its call, or have been removed.
        settings = dataset_settings
        with suppress(OSError, ValueError, KeyError):
            settings = read_json(sibling / ORIGIN)["config"]["dataset"]
        if has_custom_dataset_loader(settings):
            calls.append(settings)
    # The process may have begun at any job. A job whose data decided K has called twice.
    return [[], *(calls[start:] for start in range(len(calls))), [*calls, dataset_settings]]
