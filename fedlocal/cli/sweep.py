"""Open a sweep in its folder, and compose its jobs."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

from hydra.core.config_loader import ConfigLoader
from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.core.override_parser.types import Override
from omegaconf import DictConfig, OmegaConf, open_dict

from fedlocal.cli.failures import remove_unused_folder
from fedlocal.cli.stale_runs import resolve_stale_runs
from fedlocal.config.composer import compose_run, compose_sweep
from fedlocal.config.errors import COMPOSITION_ERRORS
from fedlocal.config.merging import locate_option_files
from fedlocal.config.overrides import STORED_CONF_KEY, list_overrides, override_key, quote_for_hydra
from fedlocal.config.search import is_search
from fedlocal.config.stored_conf import save_config_snapshot
from fedlocal.report.folder import check_sweep_folder
from fedlocal.utils.files.folder_lock import lock_folder
from fedlocal.utils.files.run_layout import STORED_CONF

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
    """

    cfg: DictConfig
    loader: JobLoader
    is_resumed: bool
    reruns_stale: bool

    @property
    def folder(self) -> Path:
        return Path(self.cfg.hydra.sweep.dir)

    def parse_overrides(self) -> list[Override]:
        """Return the grid of the experiment, followed by the command's overrides."""
        sweeper: Any = OmegaConf.to_container(self.cfg.hydra.sweeper)
        listed = [f"{key}={value}" for key, value in (sweeper.get("params") or {}).items()]
        parser = OverridesParser.create(cast(ConfigLoader, self.loader))
        return parser.parse_overrides([*listed, *list_overrides(self.cfg)])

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
    first, _ = compose_sweep(overrides)
    folder = Path(first.hydra.sweep.dir)
    check_sweep_folder(folder)
    folder.mkdir(parents=True, exist_ok=True)
    try:
        with lock_folder(folder):
            if not (copy := (folder / STORED_CONF).absolute()).exists():
                save_config_snapshot(copy)
            if STORED_CONF_KEY not in map(override_key, overrides):
                overrides = [*overrides, f"+{STORED_CONF_KEY}={quote_for_hydra(copy)}"]
            cfg, missing = compose_sweep(overrides)
            OmegaConf.copy_cache(from_config=first, to_config=cfg)
            if missing and is_search(cfg.hydra):
                # This raises the error. Only a grid gives a key to some of its jobs.
                compose_run([one for one in overrides if one in missing or "." not in one])
            is_stated = _REQUEUE_KEY in map(override_key, overrides)
            if OmegaConf.select(cfg, _REQUEUE_KEY) == 0 and not is_stated:
                OmegaConf.update(cfg, _REQUEUE_KEY, MAX_REQUEUES)
            yield Sweep(cfg, JobLoader(list_overrides(cfg, "hydra")), is_resumed, reruns_stale)
    finally:
        remove_unused_folder(folder)
