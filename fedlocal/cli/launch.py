"""Record a grid sweep in its folder, and launch the jobs of its plan."""

import time
from collections import Counter
from collections.abc import Sequence
from copy import deepcopy
from pathlib import Path

from hydra.plugins.launcher import Launcher
from omegaconf import DictConfig, OmegaConf

from fedlocal.cli.failures import read_failed_jobs
from fedlocal.cli.sweep import Overrides, Sweep
from fedlocal.cli.sweep_jobs import Plan
from fedlocal.config.key_roles import MATCHED_JOBS
from fedlocal.config.overrides import drop_transient_overrides, list_overrides, override_key
from fedlocal.jobs.job_names import VARYING_KEY
from fedlocal.utils.files.run_layout import ORIGIN, SWEEP
from fedlocal.utils.files.writing import write_atomically


def launch_plan(sweep: Sweep, launcher: Launcher, plan: Plan, grid: Sequence[Overrides]) -> None:
    """Run the jobs of a plan, named by the keys in which the jobs of `grid` differ."""
    record = sweep.folder / SWEEP
    earlier = record.read_bytes() if record.is_file() else None
    started = _read_origin_times(sweep.folder)
    failed_before = len(read_failed_jobs(sweep.folder))
    _save_record(sweep.cfg, grid, record)
    launched = [*plan.checks, *plan.jobs]
    sweep.loader.progress = plan.size - len(plan.jobs), len(plan.checks), plan.size, time.time()
    size = sweep.cfg.hydra.sweeper.max_batch_size
    size = len(launched) if size in (None, -1) else size
    for first in range(0, len(launched), size):
        for result in launcher.launch(launched[first : first + size], initial_job_idx=first):
            # Reading it raises the job's exception.
            _ = result.return_value
    is_refused = len(read_failed_jobs(sweep.folder)) - failed_before >= len(launched)
    if earlier is not None and is_refused and _read_origin_times(sweep.folder) == started:
        # Every later resume would repeat the mistake.
        write_atomically(record, earlier.decode())


def _save_record(cfg: DictConfig, jobs: Sequence[Overrides], path: Path) -> None:
    """Save a sweep's configuration for `resume=`, and the keys by which its jobs are named."""
    record = deepcopy(cfg)
    record.hydra.overrides.task = drop_transient_overrides(list_overrides(cfg))
    record.checkpoint.strict = True
    counts = Counter(map(override_key, {one.lstrip("+") for job in jobs for one in job}))
    varying = [key for key, count in counts.items() if count > 1 and key != MATCHED_JOBS]
    OmegaConf.update(record, VARYING_KEY, sorted(varying), force_add=True)
    write_atomically(path, OmegaConf.to_yaml(record))


def _read_origin_times(folder: Path) -> dict[Path, int]:
    """Return when each job last stored its settings, which it does before it trains."""
    return {path: path.stat().st_mtime_ns for path in folder.rglob(ORIGIN)}
