"""Resume a run from its folder, for the CLI, `simulate` and the Flower server."""

from abc import ABC, abstractmethod
from dataclasses import dataclass
from pathlib import Path

import torch

from fedlocal.rounds.privacy.restarts import can_resume_with_new_noise
from fedlocal.rounds.privacy.resume_checks import find_dp_resume_obstacle, runs_on_flower_nodes
from fedlocal.rounds.progress import Progress
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.checkpoints.checkpoint import Checkpoint, load_checkpoint
from fedlocal.runs.checkpoints.fingerprint import Identity
from fedlocal.runs.checkpoints.legacy_data import list_legacy_seeding_bugs
from fedlocal.runs.checkpoints.private_resume import (
    build_resumed_simulation,
    resume_dp_run_with_new_noise,
)
from fedlocal.runs.record.comparison import compare_settings, format_changes, record_resume_changes
from fedlocal.runs.record.record import RunRecord
from fedlocal.runs.slot_trainer import SlotTrainer
from fedlocal.runs.trainer import ActiveRun, Trainer
from fedlocal.runtime.distributed import has_multiple_ranks
from fedlocal.utils.run_layout import CHECKPOINT
from fedlocal.utils.run_warnings import get_logger, print_warning
from fedlocal.utils.source_code import get_version_with_source_hash

log = get_logger(__name__)


@dataclass(frozen=True)
class ResumeRules(ABC):
    """Interface for the checks and error messages that apply when a run is resumed.

    The CLI and `simulate` each implement it, since they store different files with a checkpoint.

    Attributes:
        folder: Folder of the run.
        stored_record: The stored description of the run's settings, data, layers and code, if any.
        record: The same description of the run as it is configured now.
    """

    folder: Path
    stored_record: RunRecord | None
    record: RunRecord

    def describe_changed_settings(self) -> str:
        """Return the settings that differ from the stored record; "" if none does."""
        return (
            format_changes(compare_settings(self.stored_record, self.record))
            if self.stored_record
            else ""
        )

    def update_record(self, completed_rounds: int) -> RunRecord:
        """Return the record to store for the resumed run, and warn if it has changed."""
        if self.stored_record is None or not completed_rounds:
            return self.record
        return record_resume_changes(self.folder, self.stored_record, self.record, completed_rounds)

    @property
    def allows_changed_inputs(self) -> bool:
        """True if changed input files of a streamed dataset cause a warning instead of an error.

        A streamed run may find a damaged file late, which the user then replaces.
        """
        return False

    def identify_run(self, trainer: Trainer, saved: Checkpoint) -> Identity:
        """Return the digests of the trainer's run that must match those of its checkpoint."""
        return trainer.identify(saved.identity)

    def check_split(self, saved: Identity) -> bool:
        """Raise an error if stored files show that the data split has changed.

        Called when the data digests cannot be compared. Returns whether the folder stores a
        partition.
        """
        return False

    @abstractmethod
    def build_error(self, reason: str) -> Exception:
        """Return the error that refuses the folder for this reason."""

    @abstractmethod
    def build_difference_error(self, difference: str, saved: Identity) -> Exception:
        """Return the error for the checkpoint of another run; see `Identity.difference`."""

    @abstractmethod
    def describe_upgrade(self, saved: Identity, has_same_settings: bool) -> str:
        """Return the notice that another version has written the checkpoint."""

    @abstractmethod
    def check_resumable(self, saved: Checkpoint, has_same_settings: bool) -> None:
        """Raise an error if other records show that a matching checkpoint cannot be resumed."""

    @abstractmethod
    def find_lost_attempt(self) -> str | None:
        """Return the fedlocal version that computed private rounds here but saved no checkpoint.

        The result is None if there was no such attempt, and equals `get_version_with_source_hash()`
        only if the running code made the attempt.
        """

    @abstractmethod
    def bound_lost_rounds(self, sim: Simulation, progress: Progress, saved: Identity | None) -> int:
        """Return the last round that an interrupted private run may have computed.

        Args:
            sim: The run, without its restarts.
            progress: Progress from which it continues.
            saved: Identity of its checkpoint, if it has one.

        Raises:
            ValueError: There is no such bound.
        """


def resume_or_start_run(
    trainer: Trainer, rules: ResumeRules, sweep_version: str | None = None
) -> ActiveRun:
    """Load the run from the checkpoint in `rules.folder`, or start it if there is none.

    Sets torch's number of threads to that of the checkpoint. If a differentially private run cannot
    repeat its interrupted rounds exactly, they are charged to its privacy budget, and it continues
    with new noise.

    Args:
        trainer: A new trainer for the run's current configuration.
        rules: The run's folder, with the compatibility checks and messages of the caller.
        sweep_version: The older fedlocal version that began the run's sweep, if any. A run without
            a checkpoint keeps that version's behavior, like the sweep's other runs.
    """
    # Ranks copy their own clients' states from the file, so that none has to hold all.
    maps_clients = isinstance(trainer, SlotTrainer) and has_multiple_ranks(trainer.sim)
    saved = load_checkpoint(rules.folder / CHECKPOINT, trainer.settings.device, maps_clients)
    notice = ""
    if saved is None:
        previous_version = rules.find_lost_attempt()
        run = trainer.begin(None, sweep_version)
    else:
        previous_version = saved.identity.version
        run = trainer.begin(saved.progress, previous_version)
        notice = _check_checkpoint_matches_run(run.trainer, saved, rules)
        # The rounding of some products depends on the number of threads.
        if saved.identity.threads != torch.get_num_threads():
            torch.set_num_threads(saved.identity.threads)
    if previous_version is not None:
        _resume_privacy_accounting(run, previous_version, saved and saved.identity, rules)
    if notice:
        print_warning(notice)
    for warning in run.warnings:
        log.warning("%s %s", rules.folder, warning)
    return run


def _check_checkpoint_matches_run(
    trainer: Trainer, checkpoint: Checkpoint, rules: ResumeRules
) -> str:
    """Raise an error unless a checkpoint has the same settings and data as the trainer's run.

    Returns:
        The notice to print if another version of fedlocal wrote the checkpoint, or "".
    """
    stored = checkpoint.identity
    current = rules.identify_run(trainer, checkpoint)
    if (
        rules.allows_changed_inputs
        and current.data != stored.data
        and current.has_same_split(stored)
    ):
        log.warning("%s is resumed with changed inputs", rules.folder)
        current = current._replace(data=stored.data)

    sim = getattr(trainer, "sim", None)
    seeding_bugs = list_legacy_seeding_bugs(sim, stored, current) if sim else []
    if seeding_bugs and current.data != stored.data:
        has_partition = rules.check_split(stored)
        _warn_of_unverified_split(rules.folder, has_partition)
        current = current._replace(data=stored.data)
    _warn_of_transform_seed_fixes(rules.folder, seeding_bugs, len(checkpoint.progress.history))

    if difference := stored.difference(current):
        raise rules.build_difference_error(difference, stored)
    is_upgrade = stored.version != current.version
    has_same_settings = not is_upgrade or stored.run == current.run
    rules.check_resumable(checkpoint, has_same_settings)
    if is_upgrade and not seeding_bugs:
        return rules.describe_upgrade(stored, has_same_settings)
    return ""


def _warn_of_unverified_split(folder: Path, has_partition: bool) -> None:
    """Warn that the train/test split of a resumed run cannot be verified to be unchanged.

    `has_partition` says that the folder stores a matching client partition; it affects the wording.
    """
    log.warning(
        "%s: %s prove that the split into training and test rows is unchanged; if the data or"
        " their split have changed, the run is tested on rows that it has trained on",
        folder,
        "its partition is the same, but cannot" if has_partition else "no stored file can",
    )


def _warn_of_transform_seed_fixes(
    folder: Path, seeding_bugs: list[str], completed_rounds: int
) -> None:
    """Warn of each bug fix of version 0.7 that changes a resumed run's random data transforms."""
    for bug in seeding_bugs:
        log.warning(
            "%s has other random transforms from round %d on, because before 0.7 %s; run again in"
            " a new folder to correct all rounds",
            folder,
            completed_rounds + 1,
            bug,
        )


def _resume_privacy_accounting(
    run: ActiveRun, previous_version: str, checkpoint_identity: Identity | None, rules: ResumeRules
) -> None:
    """Restore the privacy accounting of a resumed run in place; do nothing without privacy.

    Interrupted rounds cannot be repeated exactly under another fedlocal version or on remote nodes.
    They are then charged to the privacy budget, and the run continues with new noise.

    Args:
        run: The resumed run.
        previous_version: The fedlocal version of the interrupted attempt.
        checkpoint_identity: The checkpoint's digests of settings and data; None without a
            checkpoint.
        rules: Gives the folder, the bound on the interrupted rounds, and the errors to raise.
    """
    # Only strategies can have a privacy guarantee.
    if not isinstance(run.trainer, SlotTrainer) or run.trainer.sim.account is None:
        return
    sim = run.trainer.sim
    if previous_version != get_version_with_source_hash() or runs_on_flower_nodes(sim):
        if reason := find_dp_resume_obstacle(
            sim, previous_version, get_version_with_source_hash(), can_resume_with_new_noise(sim)
        ):
            raise rules.build_error(reason)
        try:
            last_lost_round = rules.bound_lost_rounds(sim, run.progress, checkpoint_identity)
            run.progress = resume_dp_run_with_new_noise(
                sim, run.progress, last_lost_round, rules.folder / CHECKPOINT
            )
        except ValueError as error:
            raise rules.build_error(str(error)) from error
    run.trainer = SlotTrainer(build_resumed_simulation(sim, run.progress))
