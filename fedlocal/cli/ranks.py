"""Broadcast a resumed run's arguments and settings from rank 0, which reads the run's folder.

torch is imported only by a command that has several processes.
"""

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf, open_dict

from fedlocal.cli.failures import print_notice
from fedlocal.cli.resume_arguments import RESUME_PREFIX, expand_resume_argument
from fedlocal.config.errors import ConfigError, format_error_line
from fedlocal.utils.launchers import (
    RANK_VARIABLE,
    TASK_GROUP_VARIABLE,
    WORLD_SIZE_VARIABLE,
    count_ranks,
    export_torchrun_variables,
    get_rank,
    read_slurm_task_info,
)
from fedlocal.utils.run_layout import HYDRA_RECORDS, SWEEP

# Connection timeout of a task that lacks the folder of `resume=`, and may be an independent run.
GUESS_SECONDS = 120.0


def is_distributed(cfg: Any) -> bool:
    """Return whether a configuration has `runtime=distributed`."""
    target = str(OmegaConf.select(cfg, "runtime._target_", throw_on_resolution_failure=False))
    return target.startswith("fedlocal.") and target.endswith(".Distributed")


@contextmanager
def resumed_arguments_context(command_line: list[str]) -> Iterator[list[str]]:
    """Yield the command line with `resume=DIR` replaced by the arguments that started that run.

    In a distributed run, rank 0 reads DIR and sends the arguments to the other ranks. If such a run
    is resumed without torchrun or srun, the context sets up an environment with a single rank.
    """
    resume_arguments = [argument for argument in command_line if argument.startswith(RESUME_PREFIX)]
    if not resume_arguments:
        yield command_line
        return
    folder = Path(resume_arguments[-1].removeprefix(RESUME_PREFIX))
    tasks = read_slurm_task_info()
    is_distributed_run = _has_distributed_run(folder)
    has_run = (folder / HYDRA_RECORDS).is_dir() or (folder / SWEEP).is_file()
    needs_rank_zero = not has_run and (tasks.rank if tasks else get_rank()) > 0
    if is_distributed_run or needs_rank_zero:
        export_torchrun_variables()
    if (is_distributed_run or needs_rank_zero) and count_ranks() > 1:
        yield _broadcast_resume_arguments(
            command_line, may_be_standalone=needs_rank_zero and tasks is not None
        )
    elif is_distributed_run and RANK_VARIABLE not in os.environ:
        print_notice("the run resumes in one process; torchrun or srun starts several")
        single_rank_env = {
            RANK_VARIABLE: "0",
            WORLD_SIZE_VARIABLE: "1",
            TASK_GROUP_VARIABLE: "alone",
        }
        os.environ.update(single_rank_env)
        try:
            yield expand_resume_argument(command_line)
        finally:
            for name in single_rank_env:
                del os.environ[name]
    else:
        yield expand_resume_argument(command_line)


def _has_distributed_run(folder: Path) -> bool:
    """Return whether a folder holds a run with `runtime=distributed`; False if unreadable."""
    # `expand_resume_argument` reports a missing or damaged folder.
    with suppress(Exception):
        return is_distributed(OmegaConf.load(folder / HYDRA_RECORDS / "config.yaml"))
    return False


def _broadcast_resume_arguments(command_line: list[str], may_be_standalone: bool) -> list[str]:
    """Return the resumed run's arguments on every rank, after rank 0 has read them from disk.

    Each rank also changes to the working directory of rank 0, if it exists on its host.

    Args:
        command_line: The arguments on this rank's command line.
        may_be_standalone: Whether this Slurm task lacks the run's folder, and so cannot tell if the
            run is distributed. It then uses a shorter timeout, and reports the missing folder if it
            cannot connect.
    """
    from fedlocal.runtime.rendezvous import TIMEOUT_SECONDS, join_process_group

    try:
        join_process_group(GUESS_SECONDS if may_be_standalone else TIMEOUT_SECONDS)
    except ValueError:
        if may_be_standalone:
            expand_resume_argument(command_line)
        raise
    arguments, cwd = _call_on_rank_zero(lambda: (expand_resume_argument(command_line), os.getcwd()))
    if Path(cwd).is_dir():
        os.chdir(cwd)
    # For example a folder for `spill` on this host.
    return arguments + [
        one for one in command_line if not one.startswith(RESUME_PREFIX) and one not in arguments
    ]


def _call_on_rank_zero[Result](read: Callable[[], Result]) -> Result:
    """Give all ranks the result of a call on rank 0, or raise its refusal on all of them."""
    from fedlocal.rounds.ranks.group import broadcast_from_rank_zero

    result: Any = None
    refusal = ""
    if get_rank() == 0:
        try:
            result = read()
        except (ConfigError, ValueError, OSError) as error:
            refusal = format_error_line(error)
    result, refusal = broadcast_from_rank_zero((result, refusal))
    if refusal:
        raise ConfigError(refusal)
    return result


def broadcast_restored_settings[Result](cfg: DictConfig, restore: Callable[[], Result]) -> Result:
    """Give all ranks the changes that `restore` makes to `cfg` on rank 0, and return its result."""
    from fedlocal.runtime.rendezvous import TIMEOUT_SECONDS, join_process_group

    seconds = OmegaConf.select(cfg, "runtime.timeout_seconds")
    try:
        join_process_group(seconds if isinstance(seconds, int | float) else TIMEOUT_SECONDS)
    except ValueError as error:
        raise ConfigError(str(error)) from error

    def record_changes() -> tuple[Any, Result, Any]:
        before = OmegaConf.to_container(cfg)
        result = restore()
        return before, result, OmegaConf.to_container(cfg)

    before, result, after = _call_on_rank_zero(record_changes)
    if get_rank():
        with open_dict(cfg):
            _apply_config_changes(cfg, before, after)
    return result


def _apply_config_changes(
    cfg: DictConfig, before: Mapping[str, Any], after: Mapping[str, Any]
) -> None:
    """Apply the differences from `before` to `after` to `cfg`, recursively and in place.

    Keys that only `before` has are removed, and new or changed keys get the values in `after`.
    """
    for key in before.keys() - after.keys():
        cfg.pop(key, None)
    for key, new in after.items():
        if isinstance(new, dict) and isinstance(before.get(key), dict):
            if new != before[key]:
                _apply_config_changes(cfg[key], before[key], new)
        elif key not in before or before[key] != new:
            cfg[key] = new
