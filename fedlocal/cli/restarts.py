"""Reuse the run folder when `torchrun --max-restarts` restarts a command."""

import os
from collections.abc import Sequence
from hashlib import sha256
from pathlib import Path

from fedlocal.config.overrides import quote_for_hydra
from fedlocal.utils.run_warnings import print_warning

RUN_DIR_PREFIX = "hydra.run.dir="


def record_run_folder(command_line: Sequence[str], folder: str) -> None:
    """Record the run folder for the command's next start, if torchrun may restart it."""
    if (record := _locate_restart_record(command_line)) is not None:
        record.write_bytes(os.fsencode(folder))


def reuse_folder_on_restart(command_line: Sequence[str], arguments: list[str]) -> list[str]:
    """Return `arguments`, with the previous attempt's run folder if torchrun has restarted.

    The run then resumes from its checkpoint.

    Args:
        command_line: The arguments as the user typed them, under which the folder was recorded.
        arguments: The processed arguments that Hydra is about to get.
    """
    if os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") == "0":
        return arguments
    others = [one for one in arguments if not one.startswith(RUN_DIR_PREFIX)]
    if (record := _locate_restart_record(command_line)) is not None and record.is_file():
        return [*others, RUN_DIR_PREFIX + quote_for_hydra(os.fsdecode(record.read_bytes()))]
    if others == arguments:
        print_warning(
            "torchrun has restarted the job, and its run folder is unknown: the run"
            f" starts from scratch; set {RUN_DIR_PREFIX}DIR so that a restart resumes from the"
            " checkpoint"
        )
    return arguments


def _locate_restart_record(command_line: Sequence[str]) -> Path | None:
    """Return the file in torchrun's logs that records the run folder; None without restarts."""
    # LOGS/attempt_N/RANK/error.json, where LOGS is new for each torchrun.
    parents = Path(os.environ.get("TORCHELASTIC_ERROR_FILE", "")).parents
    can_restart = os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0") != "0"
    if not can_restart or len(parents) < 3 or not parents[1].name.startswith("attempt_"):
        return None
    # A script under torchrun may give several commands.
    return parents[2] / f"fedlocal-{sha256(ascii([*command_line]).encode()).hexdigest()}"
