"""Open a sweep in its folder, and compose its jobs."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path
from typing import Any, cast

from hydra.core.config_loader import ConfigLoader
from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.core.override_parser.types import Override
from omegaconf import DictConfig, OmegaConf, open_dict

from fedlocal.cli.failures import remove_unused_folder
from fedlocal.jobs.provenance import has_rounds, list_source_edits, load_origin
from fedlocal.report.folder import check_sweep_folder
from fedlocal.report.plan import Block, Plan, load_plan
from fedlocal.runs.record.modules import list_file_edits
from fedlocal.runs.record.record import (
    STALE_ADVICE,
    drop_accepted_edits,
    join_differences,
    load_record,
)
from fedlocal.settings.composer import compose_run, compose_sweep
from fedlocal.settings.errors import COMPOSITION_ERRORS, ConfigError
from fedlocal.settings.merging import locate_option_files
from fedlocal.settings.option_files import save_config_snapshot
from fedlocal.settings.overrides import (
    SEARCH_PATH,
    STORED_CONF_KEY,
    STRICT_KEY,
    format_override_value,
    is_hydra_override,
    list_overrides,
    override_key,
    parse_override,
    quote_for_hydra,
)
from fedlocal.settings.search import is_search
from fedlocal.utils.files.folder_lock import is_folder_locked, lock_folder
from fedlocal.utils.files.run_layout import METRICS_CSV, ORIGIN, STALE, STORED_CONF, SUMMARY
from fedlocal.utils.flat_config import uses_differential_privacy
from fedlocal.utils.run_warnings import print_warning

# Requeues are limited: a job may never reach its first checkpoint.
MAX_REQUEUES = 20
_REQUEUE_KEY = "hydra.launcher.max_num_timeout"
# The overrides of a job.
Overrides = Sequence[str]
# Returns the configuration of a job; None if it has none.
Composer = Callable[[Overrides], DictConfig | None]


@dataclass
class JobLoader:
    """The part of Hydra's `ConfigLoader` that sweepers and launchers use.

    Attributes:
        places: The overrides of Hydra in the sweep's command.
        progress: The numbers of finished jobs, of those that only check their data, and of all; and
            the time of the launch. Empty if the jobs are not known in advance.
    """

    places: Sequence[str]
    progress: Sequence[float] = ()

    def load_sweep_config(
        self, master_config: DictConfig, sweep_overrides: list[str]
    ) -> DictConfig:
        """Return the configuration of a job."""
        cfg = compose_run([*self.places, *sweep_overrides])
        # All jobs get the same ${now:...}.
        OmegaConf.copy_cache(from_config=master_config, to_config=cfg)
        with open_dict(cfg.hydra.runtime):
            cfg.hydra.runtime.progress = [*self.progress]
        return cfg

    def get_group_options(self, group_name: str, **_: Any) -> list[str]:
        """Return the options among which `glob(...)` chooses."""
        files = locate_option_files(self.places)
        names = sorted({*files.list_entries(group_name)})
        return [name for name in names if files.has_file(f"{group_name}/{name}")]


@dataclass(frozen=True)
class Sweep:
    """A sweep that holds the lock of its folder.

    Attributes:
        cfg: Its configuration, without the swept keys.
        loader: Composes its jobs.
        is_resumed: Whether the command is `resume=`.
        reruns_stale: Whether the command has `checkpoint.rerun_stale=true`.
        command: The command's overrides for its jobs, without `checkpoint.strict`.
        plan: The plan that its folder holds, if any.
    """

    cfg: DictConfig
    loader: JobLoader
    is_resumed: bool
    reruns_stale: bool
    command: Overrides
    plan: Plan | None

    @property
    def folder(self) -> Path:
        return Path(self.cfg.hydra.sweep.dir)

    def parse(self, overrides: Overrides) -> list[Override]:
        """Parse overrides that may have lists, ranges or globs."""
        return OverridesParser.create(cast(ConfigLoader, self.loader)).parse_overrides([*overrides])

    def parse_grid(self) -> list[Override]:
        """Return the grid of the experiment."""
        sweeper: Any = OmegaConf.to_container(self.cfg.hydra.sweeper)
        return self.parse([f"{key}={one}" for key, one in (sweeper.get("params") or {}).items()])

    def compose(self, block: Block) -> Sweep:
        """Return the sweep with the configuration that all jobs of a grid share."""
        values = (one for one in block.values.items() if one[0] not in block.inherited)
        shared = [f"{key}={texts[0]}" for key, texts in values if len(texts) == 1 and texts[0]]
        cfg, _ = compose_sweep([*shared, *self.loader.places])
        OmegaConf.copy_cache(from_config=self.cfg, to_config=cfg)
        cfg.checkpoint.strict &= self.cfg.checkpoint.strict
        _limit_requeues(cfg)
        return replace(self, cfg=cfg)

    def repeat(self, command: Overrides) -> Sweep:
        """Return the sweep of another command in the same folder."""
        return replace(self, cfg=compose_sweep([*command, *self.loader.places])[0], command=command)

    def compose_job(self, job: Overrides) -> DictConfig | None:
        """Return the configuration of a job; None if its overrides are invalid."""
        with suppress(*COMPOSITION_ERRORS):
            return self.loader.load_sweep_config(self.cfg, [*job])

    def resolve_stale_runs(self, folders: Sequence[Path]) -> list[Path]:
        """See `resolve_stale_runs`."""
        return resolve_stale_runs(folders, self.cfg.checkpoint.strict, self.reruns_stale)


@contextmanager
def open_sweep(overrides: list[str], is_resumed: bool, reruns_stale: bool) -> Iterator[Sweep]:
    """Lock a sweep's folder, and compose the sweep from the folder's copy of conf/."""
    places = [one for one in overrides if is_hydra_override(one) or override_key(one) == STRICT_KEY]
    command = [one for one in overrides if one not in places]
    first, _ = compose_sweep(places if is_resumed else overrides)
    folder = Path(first.hydra.sweep.dir)
    check_sweep_folder(folder)
    folder.mkdir(parents=True, exist_ok=True)
    try:
        with lock_folder(folder):
            if not (copy := (folder / STORED_CONF).absolute()).exists():
                save_config_snapshot(copy)
            if (plan := load_plan(folder)) is not None:
                # After `resume=`, only the plan knows the grids to which the overrides apply.
                overrides = places if is_resumed else _add_search_path(overrides, plan.hydra)
            if STORED_CONF_KEY not in map(override_key, overrides):
                overrides = [*overrides, f"+{STORED_CONF_KEY}={quote_for_hydra(copy)}"]
            cfg, missing = compose_sweep(overrides)
            OmegaConf.copy_cache(from_config=first, to_config=cfg)
            if missing and is_search(cfg.hydra):
                # This raises the error. Only a grid gives a key to some of its jobs.
                compose_run([one for one in overrides if one in missing or "." not in one])
            _limit_requeues(cfg)
            loader = JobLoader(list_overrides(cfg, "hydra"))
            yield Sweep(cfg, loader, is_resumed, reruns_stale, command, plan)
    finally:
        remove_unused_folder(folder)


def _add_search_path(overrides: list[str], earlier: Sequence[str]) -> list[str]:
    """Return a command that also finds the option files of its folder's earlier grids."""
    paths = [one for one in (*overrides, *earlier) if override_key(one) == SEARCH_PATH]
    places = [*dict.fromkeys(x for one in paths for x in cast(Any, parse_override(one).value()))]
    others = [one for one in overrides if one not in paths]
    return [*others, *[f"{SEARCH_PATH}={format_override_value(places)}"] * bool(places)]


def _limit_requeues(cfg: DictConfig) -> None:
    is_stated = _REQUEUE_KEY in map(override_key, list_overrides(cfg, "hydra"))
    if OmegaConf.select(cfg, _REQUEUE_KEY) == 0 and not is_stated:
        OmegaConf.update(cfg, _REQUEUE_KEY, MAX_REQUEUES)


def resolve_stale_runs(folders: Iterable[Path], is_strict: bool, reruns: bool) -> list[Path]:
    """Apply the user's choice to the runs whose files have been edited, and return these runs.

    Args:
        folders: The folders of a command's jobs.
        is_strict: False declares the edits harmless; each job then records them.
        reruns: Whether to move the runs aside, so that their jobs start again.

    Raises:
        ConfigError: There is no choice, or one of the runs is private and unfinished.
    """
    edits = {folder: names for folder in folders if (names := list_edited_files(folder))}
    if not edits:
        return []
    files = join_differences(sorted({name for names in edits.values() for name in names}))
    private = [one for one in edits if uses_differential_privacy(load_origin(one).config)]
    if unfinished := [one for one in private if not (one / SUMMARY).exists()]:
        raise ConfigError(
            f"{_name_runs(unfinished)} an unfinished private run of other code: {files}. Repeating"
            " its rounds would spend the budget twice; undo the edit, or run in another folder"
        )
    if is_strict and not reruns:
        raise ConfigError(f"{_name_runs([*edits])} a run of other code: {files}; {STALE_ADVICE}")
    if reruns:
        if busy := [*filter(is_folder_locked, edits)]:
            raise ConfigError(f"{_name_runs(busy)} a run that is in use; wait for it")
        for folder in edits:
            path = folder.absolute()
            places = (path.parent / STALE / f"{path.name}-{number}" for number in count(1))
            place = next(one for one in places if not one.exists())
            place.parent.mkdir(exist_ok=True)
            folder.rename(place)
            print(f"{folder} is computed again; its run is now {place}")
        if private:
            print_warning("the epsilon of a private run that is computed again adds to the old one")
    return [*edits]


def list_edited_files(folder: Path) -> list[str]:
    """Return the files and libraries of a run that have changed, without importing any."""
    # The job reports a damaged file.
    with suppress(ValueError):
        if not (folder / ORIGIN).is_file():
            return []
        origin, record = load_origin(folder), load_record(folder)
        # A private run has spent its budget on a round, also without a checkpoint.
        is_spent = uses_differential_privacy(origin.config) and (folder / METRICS_CSV).is_file()
        if has_rounds(folder) or is_spent:
            edits = list_source_edits(origin, has_record=record is not None)
            edits |= list_file_edits(record.code) if record else {}
            return [*drop_accepted_edits(edits, record)]
    return []


def _name_runs(folders: list[Path]) -> str:
    if len(folders) == 1:
        return f"{folders[0]} holds"
    return f"each of the jobs {', '.join(one.name for one in folders)} in {folders[0].parent} holds"
