"""Instantiate the named entries of a group of settings, such as `metrics` and `callbacks`."""

from collections.abc import Mapping
from typing import Any

from omegaconf import DictConfig

from fedlocal.settings.target_lookup import build_callable


def build_metrics(cfg: DictConfig) -> dict[str, Any]:
    """Return `build_entries` for the metrics."""
    # It imports torch, which help and completion do not need.
    from fedlocal.rounds.evaluations.extra_metrics import ModelMetric

    metrics = build_entries(cfg, "metrics")
    for name, metric in metrics.items():
        # Binding its keywords has made a decorated function a plain one.
        if isinstance(target := getattr(metric, "func", None), ModelMetric):
            metrics[name] = ModelMetric(metric, target.higher_is_better)
    return metrics


def build_entries(cfg: DictConfig, group: str) -> dict[str, Any]:
    """Return the entries of a group such as `callbacks`: bound functions, or instances of classes.

    Raises:
        ValueError: The group is no mapping, or an entry cannot be instantiated.
    """
    entries = cfg.get(group) or {}
    if not isinstance(entries, Mapping):
        raise ValueError(f"{group} must have named entries, as in +{group}.NAME._target_=mine.Name")
    for name, part in entries.items():
        if not isinstance(part, DictConfig) or "_target_" not in part:
            raise ValueError(
                f"{group}.{name}={part} has no _target_; give +{group}.{name}._target_=FILE.NAME"
            )
    return {str(name): build_callable(f"{group}.{name}", part) for name, part in entries.items()}
