"""Divide the GPUs among the worker processes of `hydra/launcher=joblib`."""

import os
import re
from multiprocessing import current_process

from omegaconf import DictConfig

from fedlocal.utils.device import MEMORY_SHARE_VARIABLE
from fedlocal.utils.gpu_assignment import GpuPool, count_visible_gpus

# joblib numbers its workers from 1. Each worker runs one job at a time.
_WORKER = re.compile(r"LokyProcess-(\d+)")


def assign_joblib_gpu(launcher: DictConfig, device: str) -> None:
    """Assign this joblib worker a GPU and a share of its memory, through environment variables.

    `launcher` is the config of Hydra's launcher, whose `n_jobs` workers divide the GPUs. Nothing
    happens outside a joblib worker, or if `device` is "cpu".
    """
    worker = _WORKER.fullmatch(current_process().name)
    if worker is None or device == "cpu" or "n_jobs" not in launcher:
        return
    from joblib import cpu_count

    n_jobs = launcher.n_jobs
    num_workers = n_jobs if n_jobs > 0 else max(1, cpu_count() + 1 + n_jobs)
    os.environ[MEMORY_SHARE_VARIABLE] = str(1 / num_workers)
    if count := count_visible_gpus():
        share = GpuPool([1.0] * count, num_workers).shares[(int(worker[1]) - 1) % num_workers]
        os.environ.update(share.to_environment())
