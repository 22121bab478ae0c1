"""The Hydra plugins `hydra/sweeper=grid` and `hydra/launcher=local`, which are the defaults.

Hydra looks for sweepers and launchers here only.
"""

import os
import pickle
import re
import signal
import sys
from collections.abc import Sequence
from copy import copy
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

from hydra._internal.core_plugins.basic_launcher import BasicLauncher
from hydra._internal.core_plugins.basic_sweeper import BasicSweeper
from hydra.core.utils import JobReturn, JobStatus
from hydra.errors import HydraException
from hydra.types import HydraContext
from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException

# A setting whose value is a plain number.
NUMERIC_OVERRIDE = re.compile(
    r"(?!hydra\.)([a-zA-Z_]\w*(?:\.\w+)*=)(-?(?:0|[1-9]\d*)(\.\d+)?(e-?\d+)?)"
)
BASELINES_OVERRIDE = "baselines=true"
# Beginning of the override that gives a job its folder.
SUBDIR_PREFIX = "hydra.sweep.subdir="
# The first placeholder for a job's numbers, chosen so that no real setting has this value.
FIRST_PLACEHOLDER = 731_904_682_517_000


class CachingConfigLoader:
    """Wraps Hydra's config loader to compose jobs that differ only in numbers just once.

    Composing takes 0.2 s, and filling in the numbers 2 ms.
    """

    def __init__(self, loader: Any) -> None:
        self._loader = loader
        # Pickled, as a configuration takes ten times the memory. None: not to be filled in.
        self._templates: dict[tuple[str, ...], bytes | None] = {}

    def __getattr__(self, name: str) -> Any:
        """Delegate all other attributes to Hydra's loader."""
        return getattr(self._loader, name)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as Hydra's plain loader, for other processes."""
        return copy, (self._loader,)

    def load_sweep_config(self, master_config: DictConfig, sweep_overrides: list[str]) -> Any:
        """Return a job's config, by filling its numbers into a cached template if possible."""
        all_overrides = sweep_overrides
        folder, sweep_overrides = _split_folder_override(sweep_overrides)
        marked, numbers = _insert_placeholders(sweep_overrides)
        if marked not in self._templates:
            self._templates[marked] = self._compose_template(master_config, marked, numbers)
        template = self._templates[marked]
        if template is None:
            return self._loader.load_sweep_config(master_config, all_overrides)
        config = pickle.loads(template)
        OmegaConf.copy_cache(from_config=master_config, to_config=config)
        # As it is written: it may refer to other settings.
        job: Any = OmegaConf.to_container(config.hydra.job, resolve=False)
        dirname = job["override_dirname"]
        for placeholder, (key, number) in numbers.items():
            value = float(number) if re.search("[.e]", number) else int(number)
            OmegaConf.update(config, key, value)
            dirname = dirname.replace(str(placeholder), number)
        config.hydra.job.override_dirname = dirname
        if folder is not None:
            config.hydra.sweep.subdir = folder
        # Composing may add overrides.
        config.hydra.overrides.task = [
            *sweep_overrides,
            *_get_task_overrides(config)[len(marked) :],
        ]
        return config

    def _compose_template(
        self, master: DictConfig, marked: tuple[str, ...], numbers: dict[int, tuple[str, str]]
    ) -> bytes | None:
        """Compose and pickle a config with placeholders for numbers; None if it is not reusable.

        `marked` and `numbers` are the two results of `_insert_placeholders`.
        """
        from fedlocal.config.protocol import PUBLISHED_RECORD_KEY

        try:
            config = self._loader.load_sweep_config(master, [*marked])
        except (HydraException, ValueError):
            # The error message must show the real number, not a placeholder.
            return None
        is_reusable = all(
            OmegaConf.select(config, key) == mark for mark, (key, _) in numbers.items()
        )
        # Numbers other than the seed decide which published results a recipe's run has.
        only_seed = all(key == "seed" for key, _ in numbers.values())
        is_reusable = is_reusable and (only_seed or PUBLISHED_RECORD_KEY not in config.keys())
        # The data at the dataset's path determine the partition.
        data = config.get("dataset") or {}
        is_reusable = is_reusable and not (
            "path" in data.keys() and OmegaConf.is_interpolation(data, "path")
        )
        return (
            pickle.dumps(config)
            if is_reusable and _get_task_overrides(config)[: len(marked)] == [*marked]
            else None
        )


def _split_folder_override(overrides: Sequence[str]) -> tuple[int | None, list[str]]:
    """Return the number in a final `hydra.sweep.subdir=` (or None), and the other overrides."""
    *others, last = overrides or [""]
    has_folder = last.startswith(SUBDIR_PREFIX) and last.removeprefix(SUBDIR_PREFIX).isdecimal()
    return (int(last.removeprefix(SUBDIR_PREFIX)), others) if has_folder else (None, [*overrides])


def _get_task_overrides(config: DictConfig) -> Any:
    """Return a job's task overrides, without resolving interpolations."""
    return OmegaConf.to_container(config.hydra.overrides.task, resolve=False)


def _insert_placeholders(
    overrides: Sequence[str],
) -> tuple[tuple[str, ...], dict[int, tuple[str, str]]]:
    """Replace the numeric values of overrides by placeholder integers.

    Returns:
        The new overrides, and a mapping from each placeholder to its key and original value.
    """
    marked = [*overrides]
    numbers = dict[int, tuple[str, str]]()
    for index, override in enumerate(overrides):
        if match := NUMERIC_OVERRIDE.fullmatch(override):
            numbers[FIRST_PLACEHOLDER + index] = match[1][:-1], match[2]
            marked[index] = f"{match[1]}{FIRST_PLACEHOLDER + index}"
    return tuple(marked), numbers


class GridSweeper(BasicSweeper):
    """Grid sweeper that starts the first job without composing the configs of all jobs."""

    def setup(self, *, hydra_context: HydraContext, **others: Any) -> None:
        """Set up Hydra's sweeper with a caching config loader."""
        loader: Any = CachingConfigLoader(hydra_context.config_loader)
        super().setup(hydra_context=HydraContext(loader, hydra_context.callbacks), **others)
        self._checked_overrides = set[str]()
        self._pending_messages = list[str]()

    def sweep(self, arguments: list[str]) -> Any:
        """Run the sweep. If its settings are refused, `resume=` keeps the earlier ones."""
        from fedlocal.cli.sweep_record import SweepRecord
        from fedlocal.config.errors import ConfigError

        assert self.config is not None
        record = SweepRecord(Path(self.config.hydra.sweep.dir))
        try:
            batches = super().sweep(arguments)
        except ConfigError:
            record.restore_unless_trained()
            raise
        if record.count_failed_jobs() >= sum(map(len, batches)):
            record.restore_unless_trained()
        return batches

    def split_arguments(self, overrides: Any, max_batch_size: int | None) -> Any:  # pyright: ignore
        """Expand a sweep into job batches: add baselines, drop duplicates and assign folders."""
        from fedlocal.cli.shared_hold_out import share_hold_out
        from fedlocal.cli.sweep_jobs import assign_job_folders
        from fedlocal.cli.sweep_keys import SweepOverrideRouter
        from fedlocal.cli.sweep_ranges import round_ranges
        from fedlocal.cli.sweep_size import check_sweep_size
        from fedlocal.config.arguments import drop_target_from_builtin_jobs
        from fedlocal.config.early_warnings import COMMAND_WARNINGS
        from fedlocal.config.per_strategy import drop_other_strategies_overrides
        from fedlocal.config.stored_conf import shares_hold_out
        from fedlocal.utils.escaping import escape_control_characters
        from fedlocal.utils.run_layout import STORED_CONF
        from fedlocal.utils.run_warnings import LOG_CATEGORY

        assert self.config is not None
        check_sweep_size(overrides)
        (jobs,) = BasicSweeper.split_arguments(overrides, None)
        jobs = drop_target_from_builtin_jobs(round_ranges(jobs, overrides))
        cli_keys = {one.get_key_element() for one in overrides[len(self.params) :]}
        router = SweepOverrideRouter(
            self.config, self._compose_job, self._list_planned_jobs(overrides), cli_keys
        )
        jobs, skipped = router.route(jobs)
        notes = list[str]()
        has_baselines = self.config.get("baselines") is True
        if has_baselines:
            # It imports torch.
            from fedlocal.cli.baseline_jobs import add_baselines

            jobs = [[x for x in job if x.lower() != BASELINES_OVERRIDE] for job in jobs]
            jobs, notes = add_baselines(jobs, self.config, self._try_compose_job)
        jobs, unused = drop_other_strategies_overrides(jobs)
        if not has_baselines and shares_hold_out(Path(self.config.hydra.sweep.dir, STORED_CONF)):
            jobs = share_hold_out(jobs, self._try_compose_job)
        COMMAND_WARNINGS.extend(dict.fromkeys(unused, LOG_CATEGORY))
        lines = list[str]()
        sweep: Any = OmegaConf.to_container(self.config.hydra.sweep, resolve=False)
        # Folders that the user names stay as they are named.
        if sweep["subdir"] == "${hydra.job.num}":
            folder = Path(self.config.hydra.sweep.dir)
            numbered, lines = assign_job_folders(jobs, folder, self._try_compose_job)
            pairs = enumerate(numbered.items())
            jobs = [[*job, *[f"{SUBDIR_PREFIX}{n}"] * (n != at)] for at, (n, job) in pairs]
        shared = [one.lstrip("+") for one in jobs[0] if all(one in job for job in jobs)]
        if len(jobs) > 1:
            lines.insert(0, f"{len(jobs)} jobs" + f", all with {' '.join(shared)}" * bool(shared))
        self._pending_messages = [
            *map(escape_control_characters, [*lines, *skipped, *notes, *unused])
        ]
        return [*BasicSweeper.split_overrides_to_chunks(jobs, max_batch_size)]

    def _list_planned_jobs(self, overrides: Any) -> list[list[str]]:
        """Return a job for each combination of options in the experiment's own grid."""
        from fedlocal.cli.sweep_keys import may_select_config_group_option

        # Hydra puts the command line after the grid.
        count = len(self.params)
        cli_overrides = {one.key_or_group: one for one in overrides[count:]}
        experiment = [cli_overrides["experiment"]] if "experiment" in cli_overrides else []
        axes = list[list[str]]()
        for one in (*experiment, *overrides[:count]):
            is_option = one.is_choice_sweep() or not one.is_sweep_override()
            if one.key_or_group in cli_overrides and not (
                is_option and may_select_config_group_option(one.input_line)
            ):
                continue
            values = [value for (value,) in BasicSweeper.split_arguments([one], None)[0]]
            axes.append(values if any(map(may_select_config_group_option, values)) else values[:1])
        return [[*job] for job in product(*axes)]

    def _compose_job(self, job: Sequence[str]) -> DictConfig:
        """Compose the config of a job from its overrides."""
        assert self.hydra_context is not None and self.config is not None
        return self.hydra_context.config_loader.load_sweep_config(self.config, [*job])

    def _try_compose_job(self, job: Sequence[str]) -> DictConfig | None:
        """Compose the config of a job; return None if its overrides are invalid."""
        try:
            return self._compose_job(job)
        except (HydraException, OmegaConfBaseException, ValueError):
            return None

    def validate_batch_is_legal(self, batch: Sequence[Sequence[str]]) -> None:
        """Compose enough jobs to check every setting, and every numeric key once.

        A mistake is thus reported before the first job, which may take hours.
        """
        from fedlocal.config.errors import ConfigError, format_error_line
        from fedlocal.jobs.job_names import format_varying_settings

        assert self.config is not None
        for overrides in batch:
            settings, _ = _insert_placeholders(_split_folder_override(overrides)[1])
            if not self._checked_overrides.issuperset(settings):
                try:
                    super().validate_batch_is_legal([overrides])
                except (HydraException, OmegaConfBaseException) as error:
                    job_settings = format_varying_settings(
                        self.config.hydra.sweep.dir, _split_folder_override(overrides)[1]
                    )
                    prefix = f"{job_settings}: " if job_settings else ""
                    raise ConfigError(f"{prefix}{format_error_line(error)}") from error
                self._checked_overrides.update(settings)
        while self._pending_messages:
            print(self._pending_messages.pop(0), flush=True)


# Number and overrides of a job.
Job = tuple[int, Sequence[str]]


class LocalLauncher(BasicLauncher):
    """Runs the jobs of a sweep one after another, or several at once.

    Attributes:
        n_jobs: Jobs at once, each in a process of its own with its share of the cores and of the
            least busy GPU; -1 for as many as there are cores.
        jobs_at_once: Setting of the stacked launcher, which this one replaces in an experiment.
    """

    def __init__(self, n_jobs: int = 1, jobs_at_once: int = 1) -> None:
        super().__init__()
        if n_jobs < 1 and n_jobs != -1:
            raise ValueError(
                f"hydra.launcher.n_jobs must be >= 1, or -1 for all cores, got {n_jobs}"
            )
        # Elsewhere libraries do not work in a forked process.
        self._lacks_processes = n_jobs != 1 and sys.platform != "linux"
        if self._lacks_processes:
            n_jobs = 1
        self.jobs_at_once = jobs_at_once
        self.n_jobs = n_jobs if n_jobs > 0 else len(os.sched_getaffinity(0))

    def setup(self, *, config: DictConfig, **others: Any) -> None:
        """Refuse a typed `n_jobs` outside Linux; the jobs of a recipe run one after the other."""
        from fedlocal.config.errors import ConfigError

        super().setup(config=config, **others)
        overrides: Any = OmegaConf.to_container(config.hydra.overrides.hydra, resolve=False)
        is_typed = any("launcher.n_jobs=" in one for one in overrides)
        if self._lacks_processes and is_typed:
            raise ConfigError(
                "hydra.launcher.n_jobs needs Linux; use hydra/launcher=joblib, or WSL 2 on Windows"
            )

    def launch(
        self, job_overrides: Sequence[Sequence[str]], initial_job_idx: int
    ) -> Sequence[JobReturn]:
        """Run the jobs, in up to `n_jobs` processes, and return their results in order."""
        from fedlocal.cli.libraries import import_libraries_and_freeze_gc

        import_libraries_and_freeze_gc()
        from fedlocal.config.data import cache_datasets_across_jobs

        jobs = [*enumerate(job_overrides, initial_job_idx)]
        size = self._choose_stack_size(len(jobs))
        stacks = [jobs[first : first + size] for first in range(0, len(jobs), size)]
        with cache_datasets_across_jobs():
            if self.n_jobs == 1:
                results = [self._run_jobs(stack) for stack in stacks]
            else:
                from fedlocal.cli.processes import run_in_processes

                tasks = [partial(self._run_jobs, stack) for stack in stacks]
                on_crash = partial(self._record_crashed_jobs, stacks)
                results = run_in_processes(tasks, self.n_jobs, on_crash, self._should_assign_gpus())
        return [job for stack in results for job in stack]

    def _should_assign_gpus(self) -> bool:
        """Return whether `device` leaves the choice of a GPU open; otherwise no GPU is queried."""
        assert self.config is not None
        # A reference may have a value only in a job.
        device = str(OmegaConf.select(self.config, "device", throw_on_resolution_failure=False))
        return device != "cpu" and ":" not in device

    def _choose_stack_size(self, jobs: int) -> int:
        """Return how many of a sweep's jobs run interleaved in one process."""
        return 1

    def _run_jobs(self, jobs: Sequence[Job], signals: list[int] | None = None) -> list[JobReturn]:
        """Run one stack of jobs; in a worker process, `signals` collects the deferred signals."""
        if signals is not None:
            from fedlocal.cli.hydra_job import prepare_job_with_error_handling

            # Exit codes of a sweep's jobs are in its folder.
            self.task_function = lambda cfg: prepare_job_with_error_handling(cfg, [], signals)()
        ((number, overrides),) = jobs
        try:
            return [*super().launch([overrides], number)]
        except (HydraException, OmegaConfBaseException) as error:
            return [self.skip_invalid_job(jobs[0], error)]

    def skip_invalid_job(self, job: Job, error: Exception) -> JobReturn:
        """Skip a job that cannot be composed, although each of its settings is valid alone."""
        from fedlocal.config.errors import format_error_line
        from fedlocal.config.known_keys import read_top_level_names

        assert self.config is not None
        swept_keys = {
            one.partition("=")[0] for one in job[1] if one not in _get_task_overrides(self.config)
        }
        # Another option of a group may have the key that this one lacks.
        if job[0] == 0 and self.n_jobs == 1 and swept_keys.isdisjoint(read_top_level_names()[1]):
            # No setting has been checked: this is a search, and no later job would be better.
            raise error
        return self._record_job_failure(job, 2, format_error_line(error))

    def _record_crashed_jobs(
        self, stacks: Sequence[Sequence[Job]], index: int, exit_code: int
    ) -> list[JobReturn]:
        """Record the jobs of the stack at `index` as failed, after their process has died."""
        reason = f"its process ended with code {exit_code}"
        if exit_code == -signal.SIGKILL:
            reason = "interrupted: its process was killed, perhaps for lack of memory"
        return [self._record_job_failure(job, 1, reason) for job in stacks[index]]

    def _record_job_failure(self, job: Job, exit_code: int, reason: str) -> JobReturn:
        """Record a failure in the sweep's folder; report completion, so that Hydra continues."""
        from fedlocal.cli.failures import record_failed_job

        assert self.config is not None
        folder, overrides = _split_folder_override(job[1])
        number = job[0] if folder is None else folder
        record_failed_job(self.config.hydra.sweep.dir, number, overrides, exit_code, reason)
        return JobReturn(status=JobStatus.COMPLETED)
