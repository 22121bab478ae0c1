"""Resume a run from its folder, for the command, `simulate` and the Flower server."""

from abc import ABC, abstractmethod
from dataclasses import dataclass
from pathlib import Path

import torch

from fedlocal.rounds.privacy.checks import find_resume_obstacle, is_on_nodes
from fedlocal.rounds.privacy.restarts import can_restart
from fedlocal.rounds.progress import Progress
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.checkpoints.checkpoint import Checkpoint, load_checkpoint
from fedlocal.runs.checkpoints.data_corrections import list_changed_draws
from fedlocal.runs.checkpoints.fingerprint import Identity
from fedlocal.runs.checkpoints.private_resume import build_resumed_simulation, restart
from fedlocal.runs.record.comparison import accept_changes, compare_settings, format_changes
from fedlocal.runs.record.record import RunRecord
from fedlocal.runs.slot_trainer import SlotTrainer
from fedlocal.runs.trainer import ActiveRun, Trainer
from fedlocal.runtime.distributed import has_ranks
from fedlocal.utils.run_layout import CHECKPOINT
from fedlocal.utils.run_warnings import get_logger, print_warning
from fedlocal.utils.source_code import identify_code

log = get_logger(__name__)


@dataclass(frozen=True)
class ResumeRules(ABC):
    """The parts of a resume that depend on what the caller stores next to the checkpoint.

    Attributes:
        folder: Folder of the run.
        stored: The record in the folder, if it has one.
        record: The record of the run that would resume it.
    """

    folder: Path
    stored: RunRecord | None
    record: RunRecord

    def describe_changed_settings(self) -> str:
        """Return the settings that differ from the stored record; "" if none does."""
        return format_changes(compare_settings(self.stored, self.record)) if self.stored else ""

    def update_record(self, done: int) -> RunRecord:
        """Return the record of the run that continues after `done` rounds, and warn of changes."""
        if self.stored is None or not done:
            return self.record
        return accept_changes(self.folder, self.stored, self.record, done)

    @property
    def accepts_repairs(self) -> bool:
        """True if replaced files only warn in a streamed run, which may find damage late."""
        return False

    def check_split(self, saved: Identity) -> bool:
        """Refuse a changed split without the data digest; return whether a partition is stored."""
        return False

    @abstractmethod
    def build_error(self, reason: str) -> Exception:
        """Return the error that refuses the folder for this reason."""

    @abstractmethod
    def explain_difference(self, difference: str, saved: Identity) -> Exception:
        """Return the error for the checkpoint of another run; see `Identity.difference`."""

    @abstractmethod
    def describe_upgrade(self, saved: Identity, has_same_settings: bool) -> str:
        """Return the notice that another version has written the checkpoint."""

    @abstractmethod
    def check(self, saved: Checkpoint, has_same_settings: bool) -> None:
        """Raise an error if other records show that a matching checkpoint cannot be resumed."""

    @abstractmethod
    def find_lost_attempt(self) -> str | None:
        """Return the code that computed private rounds without saving a checkpoint, or None.

        The result equals `identify_code()` only if the present code computed them.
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


def resume_run(trainer: Trainer, rules: ResumeRules, sweep_version: str | None = None) -> ActiveRun:
    """Return the run at the folder's checkpoint, or at its start if there is none.

    Sets torch's number of threads to that of the checkpoint. A private run that cannot repeat its
    interrupted rounds exactly is charged for them, and continues with new noise.

    Args:
        trainer: Trainer of the run as it was built.
        rules: The caller's checks, wording and bound on lost rounds.
        sweep_version: Earlier version that began the run's sweep. A run without a checkpoint
            behaves like the runs that this version began.
    """
    # Ranks copy their own clients' states from the file, so that none has to hold all.
    maps_clients = isinstance(trainer, SlotTrainer) and has_ranks(trainer.sim)
    saved = load_checkpoint(rules.folder / CHECKPOINT, trainer.settings.device, maps_clients)
    notice = ""
    if saved is None:
        code = rules.find_lost_attempt()
        run = trainer.begin(None, sweep_version)
    else:
        code = saved.identity.version
        run = trainer.begin(saved.progress, code)
        notice = _compare_identities(run.trainer, saved, rules)
        # The rounding of some products depends on the number of threads.
        if saved.identity.threads != torch.get_num_threads():
            torch.set_num_threads(saved.identity.threads)
    if code is not None:
        _charge_restart(run, code, saved and saved.identity, rules)
    if notice:
        print_warning(notice)
    for warning in run.warnings:
        log.warning("%s %s", rules.folder, warning)
    return run


def _compare_identities(trainer: Trainer, saved: Checkpoint, rules: ResumeRules) -> str:
    """Refuse the checkpoint of another run; return the notice of an upgrade, or ""."""
    now = trainer.identify(saved.identity)
    if (
        rules.accepts_repairs
        and now.data != saved.identity.data
        and now.has_same_split(saved.identity)
    ):
        log.warning("%s is resumed with changed inputs", rules.folder)
        now = now._replace(data=saved.identity.data)
    sim = getattr(trainer, "sim", None)
    done = len(saved.progress.history)
    faults = list_changed_draws(sim, saved.identity, now) if sim else []
    if faults and now.data != saved.identity.data:
        has_partition = rules.check_split(saved.identity)
        log.warning(
            "%s: %s prove that the split into training and test rows is unchanged; if the data or"
            " their split have changed, the run is tested on rows that it has trained on",
            rules.folder,
            "its partition is the same, but cannot" if has_partition else "no stored file can",
        )
        now = now._replace(data=saved.identity.data)
    for fault in faults:
        log.warning(
            "%s has other random transforms from round %d on, because before 0.7 %s; run again in"
            " a new folder to correct all rounds",
            rules.folder,
            done + 1,
            fault,
        )
    if difference := saved.identity.difference(now):
        raise rules.explain_difference(difference, saved.identity)
    is_upgrade = saved.identity.version != now.version
    has_same_settings = not is_upgrade or saved.identity.run == now.run
    rules.check(saved, has_same_settings)
    return (
        rules.describe_upgrade(saved.identity, has_same_settings)
        if is_upgrade and not faults
        else ""
    )


def _charge_restart(run: ActiveRun, code: str, saved: Identity | None, rules: ResumeRules) -> None:
    """Restart a private run if `code` or other nodes may have computed its rounds differently."""
    # Only strategies can have a privacy guarantee.
    if not isinstance(run.trainer, SlotTrainer) or run.trainer.sim.account is None:
        return
    sim = run.trainer.sim
    if code != identify_code() or is_on_nodes(sim):
        if reason := find_resume_obstacle(sim, code, identify_code(), can_restart(sim)):
            raise rules.build_error(reason)
        try:
            until = rules.bound_lost_rounds(sim, run.progress, saved)
            run.progress = restart(sim, run.progress, until, rules.folder / CHECKPOINT)
        except ValueError as error:
            raise rules.build_error(str(error)) from error
    run.trainer = SlotTrainer(build_resumed_simulation(sim, run.progress))
