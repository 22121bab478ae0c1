"""Keep the default rules with which a stored run or sweep began before they were corrected."""

from contextlib import suppress
from pathlib import Path

import torch
from torch.distributed import get_rank

from fedlocal.methods.simulation import AnySimulation
from fedlocal.rounds.ranks.group import broadcast_from_rank_zero
from fedlocal.runs.checkpoints.checkpoint import has_checkpoint, load_checkpoint
from fedlocal.runs.record.corrected_rules import (
    OWN_TESTS,
    Run,
    describe_legacy_rules,
    list_corrected_rules,
    restore_legacy_rules,
)
from fedlocal.runs.record.record import load_record, read_corrected_rules
from fedlocal.runtime.distributed import has_multiple_ranks
from fedlocal.utils.formats import parse_major_minor
from fedlocal.utils.run_layout import CHECKPOINT, SUMMARY
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

_CORRECTED_IN = (0, 9)


def find_legacy_rules(
    sim: AnySimulation, folder: Path, first_version: str | None = None
) -> list[str]:
    """Return the names of the rules whose legacy form the run in a folder must keep.

    Args:
        sim: The run, built with the corrected rules.
        folder: The folder of a command's run, or of `simulate`; it need not hold a run.
        first_version: The version that began the run's sweep, if any.
    """
    names = list_corrected_rules(sim)
    if names and (has_checkpoint(folder / CHECKPOINT) or (folder / SUMMARY).exists()):
        if record := load_record(folder / CHECKPOINT) or load_record(folder):
            return [name for name in names if name not in read_corrected_rules(record)]
        if saved := load_checkpoint(folder / CHECKPOINT, torch.device("cpu")):
            first_version = saved.identity.version
    is_earlier = first_version is not None and parse_major_minor(first_version) < _CORRECTED_IN
    return names if is_earlier else []


def keep_legacy_rules(sim: Run, folder: Path, first_version: str | None = None) -> Run:
    """Return the run with the rules of `find_legacy_rules`, and warn if they change its results."""
    names = find_legacy_rules(sim, folder, first_version)
    for warning in describe_legacy_rules(sim, names):
        log.warning("%s %s", folder, warning)
    return restore_legacy_rules(sim, names)


def began_with_copied_tests(sim: AnySimulation, folder: str | Path | None) -> bool:
    """Return whether the run that `simulate` resumes has held out copies, unlike `sim`.

    On several ranks this is a collective call, since only rank 0 may have the folder.
    """
    if OWN_TESTS not in list_corrected_rules(sim):
        return False
    is_distributed = has_multiple_ranks(sim)
    is_legacy = False
    if folder is not None and not (is_distributed and get_rank()):
        # The resume itself reports a damaged file, also to the other ranks.
        with suppress(ValueError, OSError):
            is_legacy = OWN_TESTS in find_legacy_rules(sim, Path(folder))
    return broadcast_from_rank_zero(is_legacy) if is_distributed else is_legacy
