"""Experiment trackers, which receive the metrics in addition to metrics.csv."""

from fedlocal.tracking.mlflow import MlflowTracker
from fedlocal.tracking.tensorboard import TensorBoardTracker
from fedlocal.tracking.tracker import NoTracker, Service, Tracker
from fedlocal.tracking.tracker_group import TrackerGroup, Tracking, several
from fedlocal.tracking.wandb import WandbTracker

__all__ = [
    "MlflowTracker",
    "NoTracker",
    "Service",
    "TensorBoardTracker",
    "Tracker",
    "TrackerGroup",
    "Tracking",
    "WandbTracker",
    "several",
]
