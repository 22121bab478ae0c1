"""Migrate the results of a run: its metrics, ledger and summary."""

from math import isnan, nan
from typing import Any

INCOMPARABLE_RECIPES = (
    "fedmlb_cifar100", "fednova_cifar10", "fl_simulator_cifar10", "mcmahan_mnist", "moon_cifar10",
    "niid_bench_cifar10", "pfllib_label_skew", "reddi_emnist",
)  # fmt: skip


def mask_diverged_metrics(row: dict[str, Any]) -> dict[str, Any]:
    """Return a round's metrics with all test or validation values NaN if that split's loss is NaN.

    This corrects runs saved in file formats 1 and 2, which scored a diverged model as if it always
    predicted the first class.

    >>> mask_diverged_metrics({"test_loss": nan, "test_accuracy": 0.9})
    {'test_loss': nan, 'test_accuracy': nan}
    """
    diverged = [name for name in ("test_", "validation_") if isnan(row.get(f"{name}loss") or 0)]
    return {
        key: nan if value is not None and key.startswith(tuple(diverged)) else value
        for key, value in row.items()
    }


STEPS = ()
