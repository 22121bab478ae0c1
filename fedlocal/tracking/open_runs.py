"""Finish the global tracker runs that a job has left open, so that no later job logs to them."""

import sys

from fedlocal.tracking.wandb_sharing import detach_open_wandb_runs


def finish_open_tracker_runs() -> None:
    """Finish the global runs of W&B and MLflow, without importing either library."""
    if (wandb := sys.modules.get("wandb")) and wandb.run is not None:
        detach_open_wandb_runs()
        wandb.finish()
    if mlflow := sys.modules.get("mlflow"):
        while mlflow.active_run() is not None:
            mlflow.end_run()
