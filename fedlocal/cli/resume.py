"""Repeat a command in its folder: for `resume=DIR`, and when torchrun restarts its processes.

Of a distributed run, only rank 0 reads the folder. torch is imported only in that case.
"""

import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from hashlib import sha256
from operator import itemgetter
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf, open_dict

from fedlocal.cli.failures import print_notice
from fedlocal.jobs.provenance import has_rounds, load_origin
from fedlocal.jobs.stored_settings import locate_stored_run
from fedlocal.migrations import upgrade
from fedlocal.report.plan import LENGTH_KEYS, Project, load_plan
from fedlocal.report.project import check_working_directory, describe_project, drop_root, find_root
from fedlocal.settings.errors import ConfigError, format_error_line
from fedlocal.settings.overrides import (
    FOLDER_KEYS,
    PLACE_KEYS,
    STORED_CONF_KEY,
    STRICT_KEY,
    is_hydra_override,
    override_key,
    quote_for_hydra,
    read_search_path,
)
from fedlocal.utils.files.reading import require_regular_file, wrap_parse_errors
from fedlocal.utils.files.run_layout import ERROR, HYDRA_RECORDS, ORIGIN, PLAN, STORED_CONF, SWEEP
from fedlocal.utils.flat_config import flatten
from fedlocal.utils.machine.launchers import (
    RANK_VARIABLE,
    TASK_GROUP_VARIABLE,
    WORLD_SIZE_VARIABLE,
    count_ranks,
    export_torchrun_variables,
    get_rank,
    read_slurm_task_info,
    set_variables,
)
from fedlocal.utils.run_warnings import print_warning
from fedlocal.utils.spelling import to_stored_spelling

RESUME_PREFIX = "resume="
# Stored overrides that are given again, or that applied to one command only.
_TRANSIENT_KEYS = (*FOLDER_KEYS, *PLACE_KEYS, STRICT_KEY)
# Connection timeout of a task that lacks the folder of `resume=`, and may be an independent run.
GUESS_SECONDS = 120.0
RUN_DIR_PREFIX = "hydra.run.dir="


@contextmanager
def resumed_arguments_context(arguments: list[str]) -> Iterator[list[str]]:
    """Yield a command's arguments, with any `resume=DIR` replaced by those of that run.

    A distributed run that is resumed without torchrun or srun gets the variables of a single rank.
    """
    if not (resumes := [one for one in arguments if one.startswith(RESUME_PREFIX)]):
        yield arguments
        return
    added = [one for one in arguments if one not in resumes]
    expand = partial(_expand_resume_argument, resumes[-1], added)
    folder = Path(resumes[-1].removeprefix(RESUME_PREFIX))
    tasks = read_slurm_task_info()
    has_ranks = False
    # `expand` reports a missing or damaged folder.
    with suppress(Exception):
        config_file = require_regular_file(folder / HYDRA_RECORDS / "config.yaml")
        has_ranks = is_distributed(OmegaConf.load(config_file))
    has_run = (folder / HYDRA_RECORDS).is_dir() or any(
        (folder / x).is_file() for x in (SWEEP, PLAN)
    )
    needs_rank_zero = not has_run and (tasks.rank if tasks else get_rank()) > 0
    if has_ranks or needs_rank_zero:
        export_torchrun_variables()
    if (has_ranks or needs_rank_zero) and count_ranks() > 1:
        expanded = _broadcast_arguments(expand, needs_rank_zero and tasks is not None)
        # For example a folder for `spill` on this host.
        yield expanded + [one for one in added if one not in expanded]
    elif has_ranks and RANK_VARIABLE not in os.environ:
        print_notice("the run resumes in one process; torchrun or srun starts several")
        alone = {RANK_VARIABLE: "0", WORLD_SIZE_VARIABLE: "1", TASK_GROUP_VARIABLE: "alone"}
        with set_variables(alone):
            yield expand()
    else:
        yield expand()


def _expand_resume_argument(resume: str, added: list[str]) -> list[str]:
    """Return the overrides of the run or sweep of `resume=DIR`, with the `added` ones.

    Its project becomes the working directory. Of a sweep with a plan, they are only Hydra's.

    Raises:
        ConfigError: DIR holds no run and no sweep.
    """
    added = [*added]
    folder = Path(resume.removeprefix(RESUME_PREFIX)).absolute()
    if moved := [one for one in added if override_key(one) in FOLDER_KEYS]:
        raise ConfigError(f"{moved[0]} would change the resumed run, which stays in its folder")
    replaced = {to_stored_spelling(override_key(one)) for one in added}
    if not replaced.isdisjoint(LENGTH_KEYS):
        replaced.update(LENGTH_KEYS)
    if (plan := load_plan(folder)) is not None or (folder / SWEEP).is_file():
        if plan is None or plan.command is not None:
            stored, project = _read_command(folder / SWEEP)
        else:
            stored, project = plan.hydra, plan.project
        stored = [one for one in stored if plan is None or is_hydra_override(one)]
        if (root := find_root(folder, project)) is None:
            check_working_directory(folder, project)
        _enter_root(root or Path.cwd())
        place = Path(project.inside or folder)
        # Trackers group the jobs by the last two parts of the path, as it was given.
        is_given = len(place.parts) == 1 and place.resolve() == folder.resolve()
        added += [f"hydra.sweep.dir={quote_for_hydra(place if is_given else folder)}"]
        added += ["hydra.mode=MULTIRUN"]
    elif (folder / HYDRA_RECORDS).is_dir():
        stored, project = _read_command(folder / HYDRA_RECORDS / "hydra.yaml")
        has_files = all(map(os.path.exists, project.files)) or not os.path.isdir(project.root)
        # A run compares the contents of its files itself.
        _enter_root(find_root(folder, project) or (Path.cwd() if has_files else Path(project.root)))
        added += [f"hydra.run.dir={quote_for_hydra(folder)}", "hydra.mode=RUN"]
        # A job that has failed before its first checkpoint reads the present files.
        if (folder / ORIGIN).is_file() and (has_rounds(folder) or not (folder / ERROR).exists()):
            added.append(locate_stored_run(folder))
        # The account of a private run needs all of its earlier intervals.
        replaced.discard("checkpoint.every")
    else:
        raise ConfigError(
            f"{resume}: there is no run and no sweep of fedlocal in this folder; give a folder"
            f" that has .hydra/ or {SWEEP} in it"
        )
    # A key that was added with a plus still needs it.
    plus = {override_key(one) for one in stored if one.startswith("+")}
    added = [f"+{one}" if one.partition("=")[0] in plus else one for one in added]
    # A new value takes the place of the old one, so that jobs keep the form of their names.
    order = [override_key(one) for one in (*stored, *added)]
    placed = [
        (index, one)
        for index, one in enumerate(stored)
        if to_stored_spelling(override_key(one)) not in replaced
    ]
    placed += [(order.index(override_key(one)), one) for one in added]
    return [one for _, one in sorted(placed, key=itemgetter(0))]


def _enter_root(root: Path) -> None:
    """Make a project's folder the working directory, and the source of the user's modules."""
    if root != (former := Path.cwd()):
        print_notice(f"code and data come from {root}")
        if str(former) in sys.path:
            sys.path.insert(sys.path.index(str(former)), str(root))
        os.chdir(root)


def _read_command(path: Path) -> tuple[list[str], Project]:
    """Return the overrides and the project in Hydra's record.

    Raises:
        ValueError: The file is damaged.
    """
    with wrap_parse_errors(
        path, "Hydra's record of a run", "start the run again with its own command"
    ):
        record: Any = OmegaConf.to_container(OmegaConf.load(path))
        hydra = record["hydra"]
        stored_format = hydra.get("callbacks", {}).get("table", {}).get("format", 1)
        task, own = ([str(one) for one in hydra["overrides"][key]] for key in ("task", "hydra"))
        task = upgrade("command", {"format": stored_format, "overrides": task}, path)["overrides"]
        root = Path(hydra["runtime"]["cwd"])
        folder = hydra["sweep"]["dir"] if path.name == SWEEP else hydra["runtime"]["output_dir"]
        places = drop_root(read_search_path(hydra), root)
    if path.name != SWEEP and (path.parents[1] / ORIGIN).is_file():
        task, record, *_ = load_origin(path.parents[1])
    named = [*flatten(record).items(), *(one.partition("=")[::2] for one in (*task, *places))]
    if path.name != SWEEP and STORED_CONF_KEY in map(override_key, own):
        # The sweep may have moved.
        copies = [one / STORED_CONF for one in path.parents if (one / STORED_CONF).is_file()]
        places += [f"+{STORED_CONF_KEY}={quote_for_hydra(one)}" for one in copies[:1]]
    elif (copy := path.with_name(STORED_CONF)).is_file():
        places += [f"+{STORED_CONF_KEY}={quote_for_hydra(copy)}"]
    kept = [one for one in (*task, *own) if override_key(one) not in _TRANSIENT_KEYS]
    return [*kept, *places], describe_project(root, Path(str(folder)), named)


def is_distributed(cfg: Any) -> bool:
    """Return whether a configuration has `runtime=distributed`."""
    target = str(OmegaConf.select(cfg, "runtime._target_", throw_on_resolution_failure=False))
    return target.startswith("fedlocal.") and target.endswith(".Distributed")


def _broadcast_arguments(expand: Callable[[], list[str]], may_be_alone: bool) -> list[str]:
    """Give each rank the result of `expand` on rank 0, and its working directory if that exists.

    A Slurm task without the run's folder `may_be_alone`. It waits less long for rank 0, and then
    reports the missing folder.
    """
    from fedlocal.runtime.distributed import TIMEOUT_SECONDS, join_process_group

    try:
        join_process_group(GUESS_SECONDS if may_be_alone else TIMEOUT_SECONDS)
    except ValueError:
        if may_be_alone:
            expand()
        raise
    arguments, cwd = _call_on_rank_zero(lambda: (expand(), os.getcwd()))
    if Path(cwd).is_dir():
        os.chdir(cwd)
    return arguments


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
    from fedlocal.runtime.distributed import TIMEOUT_SECONDS, join_process_group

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
            _apply_changes(cfg, before, after)
    return result


def _apply_changes(cfg: DictConfig, before: Mapping[str, Any], after: Mapping[str, Any]) -> None:
    """Apply the nested differences from `before` to `after` to a configuration."""
    for key in before.keys() - after.keys():
        cfg.pop(key, None)
    for key, new in after.items():
        if key in before and before[key] == new:
            continue
        if isinstance(new, dict) and isinstance(before.get(key), dict):
            _apply_changes(cfg[key], before[key], new)
        else:
            cfg[key] = new


def record_run_folder(command_line: Sequence[str], folder: str) -> None:
    """Record the run folder for the command's next start, if torchrun may restart it."""
    if (record := _locate_restart_record(command_line)) is not None:
        record.write_bytes(os.fsencode(folder))


def reuse_folder_on_restart(command_line: Sequence[str], arguments: list[str]) -> list[str]:
    """Return `arguments`, with the folder of the typed command's last attempt after a restart."""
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
