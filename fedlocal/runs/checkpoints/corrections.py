"""The table of corrected faults about which a stored run warns when it resumes.

A new correction needs one row, and usually one function in `fault_conditions.py`.
"""

from collections.abc import Callable
from dataclasses import dataclass

from fedlocal.methods.simulation import AnySimulation
from fedlocal.rounds.progress import Progress
from fedlocal.runs.checkpoints import fault_conditions as when
from fedlocal.runs.checkpoints.fault_conditions import StoredRun
from fedlocal.utils.formats import parse_major_minor


@dataclass(frozen=True)
class _Correction:
    """A corrected fault.

    Attributes:
        version: The first release without the fault; None if the conditions alone decide.
        conditions: All of these hold for a run that the fault may have affected.
        text: The warning, which follows the name of the run. `run` is its `StoredRun`.
    """

    version: tuple[int, int] | None
    conditions: tuple[Callable[[StoredRun], bool], ...]
    text: str

    def applies_to(self, run: StoredRun) -> bool:
        if self.version is not None and (run.release is None or run.release >= self.version):
            return False
        return all(condition(run) for condition in self.conditions)


_FAULTS_OF_0_6 = (
    "because versions before 0.7 had faults with 16 bits, and with some custom models, methods,"
    " components and data loaders; the changelog lists them. Run again in a new folder to correct"
    " all rounds"
)
_OTHER_SCORES = "may report other scores after round {run.completed_rounds}: before 0.8,"
_LOST_SCALES = (
    "up to round {run.completed_rounds}, and a wrong best round: before 0.8, copies of 8-bit layers"
    " lost their scales. This is corrected from round {run.next_round} on; run again in a new"
    " folder to correct all rounds"
)

_CORRECTIONS = (
    _Correction(
        (0, 7),
        (when.has_started, when.meets_faults_of_0_6),
        "may change after round {run.completed_rounds}, " + _FAULTS_OF_0_6,
    ),
    _Correction(
        (0, 7),
        (when.has_not_started, when.meets_faults_of_0_6),
        f"may differ from earlier jobs, {_FAULTS_OF_0_6}",
    ),
    _Correction(
        (0, 8),
        (when.is_midway, when.draws_in_plain_evaluations),
        f"{_OTHER_SCORES} evaluations drew their random numbers for a whole set, and not per batch",
    ),
    _Correction(
        (0, 8),
        (when.is_midway, when.has_random_outputs_that_mix_examples),
        f"{_OTHER_SCORES} evaluations cut a set although its random outputs depend on their batch",
    ),
    _Correction(
        (0, 8),
        (when.is_midway, when.has_custom_scores_of_sequences),
        f"{_OTHER_SCORES} custom metrics and losses depended on the evaluation batches if these had"
        " unequal shapes. If yours do, run it again in a new folder",
    ),
    _Correction(
        (0, 8),
        (when.is_midway, when.has_perplexity_of_personal_models),
        f"{_OTHER_SCORES} the perplexity of several models was their mean, and not exp(mean loss)",
    ),
    _Correction(
        (0, 8),
        (when.has_started, when.has_task, when.has_8_bit_layers),
        f"may have wrong scores {_LOST_SCALES}",
    ),
    _Correction(
        (0, 8),
        (when.has_started, when.has_plain_batches, when.has_8_bit_layers),
        f"may have wrong scores and trained weights {_LOST_SCALES}",
    ),
    _Correction(
        (0, 8),
        (when.samples_by_zero_updates,),
        "may select other clients from round {run.next_round} on: before 0.8, sampling=importance"
        " could exclude clients whose last update was zero",
    ),
    _Correction(
        (0, 9),
        (when.is_midway, when.may_pass_over_epoch_loader),
        "may take other batches from round {run.next_round} on: before 0.9, a pass over"
        " client.loader() repeated and skipped examples with batch_order=epoch. If the method makes"
        " such passes, run it again in a new folder",
    ),
    _Correction(
        None,
        (when.has_wrong_best_round,),
        "did not keep the round with the best {run.sim.keep_best.column} up to round"
        " {run.completed_rounds}; only later rounds can replace the kept one, so run it again in a"
        " new folder",
    ),
)


def list_correction_warnings(
    sim: AnySimulation, progress: Progress, saved_version: str | None
) -> list[str]:
    """Return a warning for each corrected fault that may have affected a run.

    Args:
        sim: The run.
        progress: The progress in its checkpoint, or the initial progress of a new run.
        saved_version: The version that wrote the checkpoint or began the run's sweep, if any.
    """
    release = None if saved_version is None else parse_major_minor(saved_version)
    run = StoredRun(sim, progress, release)
    return [one.text.format(run=run) for one in _CORRECTIONS if one.applies_to(run)]
