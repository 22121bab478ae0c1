"""Launch the jobs of a plan that have work to do."""

import time
from collections import Counter
from collections.abc import Sequence
from copy import deepcopy

from hydra.plugins.launcher import Launcher
from omegaconf import OmegaConf

from fedlocal.cli.sweeps.jobs import JobFolders, Work
from fedlocal.cli.sweeps.sweep import Overrides, Sweep
from fedlocal.jobs.job_names import VARYING_KEY
from fedlocal.report.plan import Plan, save_plan
from fedlocal.settings.known_keys import MATCHED_JOBS
from fedlocal.settings.overrides import STRICT_KEY, override_key
from fedlocal.utils.files.run_layout import SWEEP
from fedlocal.utils.files.writing import write_atomically

# Beginning of the override that gives a job its folder.
SUBDIR_PREFIX = "hydra.sweep.subdir="


def save_sweep_record(sweep: Sweep, plan: Plan, grid: Sequence[Overrides]) -> None:
    """Write Hydra's record, with the keys by which the jobs of `grid` are named."""
    stored = deepcopy(sweep.cfg)
    tuning = f"tune=[{','.join(plan.tuned)}]", f"tune_seeds={plan.tune_seeds}"
    stored.hydra.overrides.task = [*plan.blocks[-1].format_command(), *tuning * bool(plan.tuned)]
    stored.checkpoint.strict = True
    given = [{override_key(one): one.lstrip("+") for one in job} for job in grid]
    values = Counter(key for key, _ in {pair for job in given for pair in job.items()})
    # A nested key that only one method has says no more than the method.
    partial = (x for x in values if "." not in x and x != "seed" and not all(x in y for y in given))
    listed = (override_key(x) for one in plan.blocks for x, own in one.values.items() if own[1:])
    varying = {*partial, *listed, *(key for key in values if values[key] > 1)} - {MATCHED_JOBS}
    OmegaConf.update(stored, VARYING_KEY, sorted(varying), force_add=True)
    write_atomically(sweep.folder / SWEEP, OmegaConf.to_yaml(stored))


def launch_work(
    sweep: Sweep, launcher: Launcher, plan: Plan, folders: JobFolders, work: Work
) -> None:
    """Save a plan, and run those of its jobs that `work` lists."""
    save_plan(sweep.folder, plan)
    jobs = [
        [*folders.list_overrides(number), *[f"{SUBDIR_PREFIX}{number}"] * (number != position)]
        for position, number in enumerate([*work.checks, *work.pending])
    ]
    size = len({*work.numbers})
    sweep.loader.progress = size - len(work.pending), len(work.checks), size, time.time()
    launch_jobs(sweep, launcher, jobs)


def launch_jobs(sweep: Sweep, launcher: Launcher, jobs: Sequence[Overrides]) -> None:
    """Run jobs, in batches of the sweeper's size."""
    jobs = [[*job, *[f"{STRICT_KEY}=false"] * (not sweep.cfg.checkpoint.strict)] for job in jobs]
    size = sweep.cfg.hydra.sweeper.max_batch_size
    size = len(jobs) if size in (None, -1) else size
    for first in range(0, len(jobs), max(1, size)):
        for result in launcher.launch(jobs[first : first + size], initial_job_idx=first):
            # Reading it raises the job's exception.
            _ = result.return_value
