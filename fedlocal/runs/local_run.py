"""Execute the run of a `simulate` call, with callbacks, checkpoints and handling of Ctrl-C."""

import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from math import ceil
from pathlib import Path
from typing import Any, cast

import torch
from torch.distributed import get_rank

from fedlocal.data.lazy.prefetch import prefetch_worker_scope
from fedlocal.methods.simulation import AnySimulation, get_scoring_settings
from fedlocal.rounds.progress import Progress, has_reached_end
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.checkpoints.changed_draws import describe_changed_sampling
from fedlocal.runs.checkpoints.checkpoint import (
    DEFAULT_NUM_CHECKPOINTS,
    Checkpoint,
    Checkpointing,
    has_checkpoint,
)
from fedlocal.runs.checkpoints.fingerprint import SETTINGS_DIFFERENCE, Identity
from fedlocal.runs.checkpoints.identity import uses_current_digest_scheme
from fedlocal.runs.checkpoints.legacy_digests import diff_legacy_settings
from fedlocal.runs.checkpoints.legacy_rules import keep_legacy_rules
from fedlocal.runs.dp_resume import (
    bound_rounds_after_checkpoint,
    bound_rounds_without_checkpoint,
    detect_killed_run_and_warn,
    write_killed_run_marker,
)
from fedlocal.runs.driver import drive_run
from fedlocal.runs.method_trainer import create_trainer
from fedlocal.runs.rank_start import (
    broadcast_run_start,
    forward_setup_errors_to_ranks,
    receive_run_start,
)
from fedlocal.runs.record.comparison import explain_resume_refusal, warn_of_outdated_results
from fedlocal.runs.record.description import create_run_record
from fedlocal.runs.record.layers import NetworkDescription
from fedlocal.runs.record.record import RunRecord, load_record, save_record
from fedlocal.runs.results.result import Result
from fedlocal.runs.results.result_files import refuse_cli_run_folder
from fedlocal.runs.resume import ResumeRules, resume_or_start_run
from fedlocal.runs.scoring_record import (
    ScoringRecord,
    attach_scoring_record,
    update_scoring_record,
)
from fedlocal.runs.trainer import ActiveRun
from fedlocal.runtime.distributed import has_multiple_ranks
from fedlocal.utils.folder_lock import has_lock_of_other_version, lock_folder
from fedlocal.utils.interrupt import Interrupted, defer_signals
from fedlocal.utils.run_layout import CHECKPOINT
from fedlocal.utils.source_code import get_version_with_source_hash, strip_source_hash
from fedlocal.utils.version import __version__


def run_to_result(
    sim: AnySimulation,
    callbacks: Sequence[Any],
    checkpoint_schedule: Checkpointing | None,
    run_folder: str | Path | None,
    progress_bar: bool,
    model_description: NetworkDescription | None = None,
) -> Result:
    """Run a `simulate` call to its last round, or until Ctrl-C, and return the result.

    Args:
        sim: The run.
        callbacks: Callbacks of the user.
        checkpoint_schedule: Rounds at which checkpoints are due; None saves ten in a run.
        run_folder: Folder in which checkpoints are saved and from which the run resumes; None for
            none.
        progress_bar: Whether to show the progress, on a terminal or in a notebook.
        model_description: Description of the model's layers, which is compared when the run is
            resumed.
    """
    checkpoint_schedule = checkpoint_schedule or Checkpointing(
        every=ceil(sim.rounds / DEFAULT_NUM_CHECKPOINTS)
    )
    is_distributed = has_multiple_ranks(sim)
    is_follower = is_distributed and get_rank() != 0
    # Only rank 0 has a folder.
    folder = None if run_folder is None or is_follower else Path(run_folder)
    with (
        ExitStack() as exit_stack,
        prefetch_worker_scope(),
        _restore_thread_count_on_exit(),
        defer_signals([signal.SIGINT]) as pending_signals,
    ):
        if is_follower:
            run = receive_run_start(cast(Simulation, sim), callbacks, result_on_all_ranks=True)
            assert run is not None
            record = None
        else:
            with forward_setup_errors_to_ranks(sim):
                run, record = _start_or_resume_run(
                    sim,
                    model_description or NetworkDescription(),
                    folder,
                    checkpoint_every=checkpoint_schedule.every,
                    exit_stack=exit_stack,
                )
            if is_distributed:
                is_stored = folder is not None and has_checkpoint(folder / CHECKPOINT)
                broadcast_run_start(run, callbacks, result_on_all_ranks=True, sends_state=is_stored)
        decision = get_scoring_settings(sim)
        scoring = ScoringRecord(decision.scoring)
        if folder is not None:
            scoring = update_scoring_record(folder, decision, len(run.progress.history))
        if progress_bar and not is_follower:
            _print_notice(decision.describe())
        try:
            drive_run(
                run,
                callbacks,
                folder=folder,
                checkpointing=checkpoint_schedule,
                pending_signals=pending_signals,
                progress_label="" if progress_bar else None,
                estimates_duration=progress_bar,
            )
        except Interrupted as stop:
            print(f"fedlocal: interrupted {stop}; returning the result so far", file=sys.stderr)
            run.progress = run.trainer.conclude(run.progress)
        _print_divergence_reason(run.progress)
        return _build_result_with_metadata(run, scoring, record)


def _print_divergence_reason(progress: Progress) -> None:
    """Print the reason to stderr if the divergence guard has ended the run."""
    state = progress.state
    if state.divergence:
        print(
            f"fedlocal: the run ended after round {state.round_index}: {state.divergence}",
            file=sys.stderr,
        )


def _build_result_with_metadata(
    run: ActiveRun, scoring: ScoringRecord, record: RunRecord | None
) -> Result:
    """Build the run's result, and attach the metadata that `Result.save` writes.

    `scoring` says how the metrics interpret the model's outputs. `record` describes the run's
    settings, data, layers and code.
    """
    result = run.trainer.build_result(run.progress)
    attach_scoring_record(result, scoring)
    for final_or_best in (result, result.best or result):
        # The fields of `Result` are fixed, and its pickle must hold no internal class.
        vars(final_or_best)["record"] = record and vars(record)
    return result


def _print_notice(line: str) -> None:
    """Print a line to stderr, or as normal output in a notebook, where stderr looks alarming."""
    # rich takes 50 ms to import.
    from rich.console import Console

    Console(stderr=True).out(line, highlight=False)


def _start_or_resume_run(
    sim: AnySimulation,
    model_description: NetworkDescription,
    folder: Path | None,
    checkpoint_every: int,
    exit_stack: ExitStack,
) -> tuple[ActiveRun, RunRecord | None]:
    """Start a run, or resume it from the checkpoint in its folder.

    Args:
        sim: The simulation to run.
        model_description: Description of the user's model, for the run record.
        folder: Folder of the run; None stores nothing.
        checkpoint_every: Rounds between two checkpoints.
        exit_stack: Holds the folder's lock until the caller closes the stack.

    Returns:
        The run, and the record that describes its settings, data, layers and code. For a finished
        run this is the stored record, which may be None.
    """
    if folder is None:
        record = create_run_record(sim, model_description, include_costly_digests=False)
        return create_trainer(sim).begin(), record
    folder_existed = exit_stack.enter_context(_lock_run_folder(folder, sim))
    refuse_cli_run_folder(folder)
    sim = keep_legacy_rules(sim, folder)
    record = create_run_record(sim, model_description)
    checkpoint_folder = folder / CHECKPOINT
    stored = load_record(checkpoint_folder) if has_checkpoint(checkpoint_folder) else None
    if stored is not None and (
        reason := explain_resume_refusal(stored, record, has_rounds_left=False)
    ):
        raise ValueError(f"resume={folder} {reason}")
    rules = _SimulateResumeRules(
        folder=folder,
        stored_record=stored,
        record=record,
        sim=sim,
        checkpoint_every=checkpoint_every,
    )
    if folder_existed:
        run = resume_or_start_run(create_trainer(sim), rules)
    else:
        run = create_trainer(sim).begin()
    history = run.progress.history
    if history and (
        run.progress.state.divergence or has_reached_end(run.trainer.settings, history)
    ):
        if stored is not None:
            warn_of_outdated_results(folder, stored, record)
        return run, stored
    record = rules.update_record(len(history))
    checkpoint_folder.mkdir(exist_ok=True)
    save_record(checkpoint_folder, record)
    return run, record


@dataclass(frozen=True)
class _SimulateResumeRules(ResumeRules):
    """The checks and error messages with which `simulate(resume=folder)` resumes a run.

    Unlike a run folder of the CLI, this folder has no configuration file to compare with.

    Attributes:
        sim: The simulation to resume.
        checkpoint_every: Checkpoint interval of the resuming call, in rounds.
    """

    sim: AnySimulation
    checkpoint_every: int

    def build_error(self, reason: str) -> ValueError:
        return ValueError(f"resume={self.folder}: {reason}")

    def build_difference_error(self, difference: str, saved: Identity) -> ValueError:
        hint = ""
        if saved.version != get_version_with_source_hash():
            hint = "; loaders of fedlocal.data may need an earlier reading=, see docs/upgrading.md"
        elif self.sim.account is not None:
            hint = (
                "; with a target epsilon the noise depends on the number of rounds: set"
                " privacy.rounds to the original number"
            )
        changes = self.describe_changed_settings() if difference == SETTINGS_DIFFERENCE else ""
        return self._build_mismatch_error(changes or f"{difference} differs", hint)

    def describe_upgrade(self, saved: Identity, has_same_settings: bool) -> str:
        compared = "but not all of its settings can be compared"
        if self.sim.account is not None:
            compared = "and so are its method and privacy settings"
        elif has_same_settings:
            compared = "and so are its method and settings"
        return (
            f"{self.folder} was begun with fedlocal {saved.version} and resumes with"
            f" {get_version_with_source_hash()}; its data are the same, {compared}"
            f"{describe_changed_sampling(saved, self.sim)}"
        )

    def check_resumable(self, saved: Checkpoint, has_same_settings: bool) -> None:
        if (completed_rounds := len(saved.progress.history)) > self.sim.rounds:
            raise ValueError(
                f"resume={self.folder} holds {completed_rounds} rounds of this run, more than"
                f" rounds={self.sim.rounds}; give at least as many, or another folder"
            )
        has_rounds_left = not has_reached_end(self.sim, saved.progress.history)
        if self.stored_record and (
            reason := explain_resume_refusal(self.stored_record, self.record, has_rounds_left)
        ):
            raise ValueError(f"resume={self.folder} {reason}")
        self._check_batch_order(saved.identity)
        if has_same_settings:
            return
        changes = self.describe_changed_settings()
        # Without a record, the settings of another version may have other names or defaults.
        if self.stored_record is None and strip_source_hash(saved.identity.version) == __version__:
            changes = "; ".join(diff_legacy_settings(self.folder / CHECKPOINT, self.sim)[:3])
        if changes:
            raise self._build_mismatch_error(changes)

    def find_lost_attempt(self) -> str | None:
        if not isinstance(self.sim, Simulation) or self.sim.account is None:
            return None
        return "another version" if detect_killed_run_and_warn(self.sim, self.folder) else None

    def bound_lost_rounds(self, sim: Simulation, progress: Progress, saved: Identity | None) -> int:
        if saved is None:
            return bound_rounds_without_checkpoint(sim, self.folder, self.checkpoint_every)
        # A later version may have added settings.
        current_settings = self.record.settings.items()
        matches = (
            self.stored_record is not None
            and self.stored_record.settings.items() <= current_settings
        )
        checkpoint = Checkpoint(saved, progress)
        return bound_rounds_after_checkpoint(
            sim,
            checkpoint,
            self.folder,
            checkpoint_interval=self.checkpoint_every,
            settings_verified=matches,
        )

    def _check_batch_order(self, saved: Identity) -> None:
        """Refuse a non-default `batch_order` if the stored digest predates that setting."""
        has_order = (
            "batch_order" in self.stored_record.settings
            if self.stored_record
            else uses_current_digest_scheme(saved)
        )
        if not has_order and self.sim.batch_order != "round":
            raise self._build_mismatch_error(f"batch_order: round -> {self.sim.batch_order}")

    def _build_mismatch_error(self, difference: str, hint: str = "") -> ValueError:
        """Return the error for a checkpoint of a run with other settings or data."""
        return ValueError(
            f"resume={self.folder} holds the checkpoint of another run: {difference}; use the"
            f" same settings as before, or another folder{hint}"
        )


@contextmanager
def _lock_run_folder(folder: Path, sim: AnySimulation) -> Iterator[bool]:
    """Create and lock the folder of a run, and yield whether the folder already existed.

    If a differentially private run finds another fedlocal version's stale lock but no checkpoint, a
    marker file records that killed attempt for the privacy accounting.
    """
    existed = folder.exists()
    was_killed = has_lock_of_other_version(folder)
    folder.mkdir(parents=True, exist_ok=True)
    with lock_folder(folder):
        if was_killed and sim.account is not None:
            write_killed_run_marker(folder / CHECKPOINT)
        yield existed


@contextmanager
def _restore_thread_count_on_exit() -> Iterator[None]:
    """Restore torch's thread count on exit, since a resume sets it to that of the checkpoint."""
    threads = torch.get_num_threads()
    try:
        yield
    finally:
        if threads != torch.get_num_threads():
            torch.set_num_threads(threads)
