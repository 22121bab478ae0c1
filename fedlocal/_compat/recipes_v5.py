"""Settings with which recipes and FedALA follow their sources since fedlocal 0.6.

These lists serve earlier runs only. A sweep stores its recipes, so later changes need no entry.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any, NamedTuple

import yaml

CHANGED_IN = (0, 6)
# Recipes of 0.5 that had deviations of unknown size, which their runs' summaries do not mark.
INCOMPARABLE_RECIPES = (
    "fedmlb_cifar100", "fednova_cifar10", "fl_simulator_cifar10", "mcmahan_mnist", "moon_cifar10",
    "niid_bench_cifar10", "pfllib_label_skew", "reddi_emnist",
)  # fmt: skip


class ReplacesDefault(ABC):
    """A component that a function builds by default, where 0.5 built another one."""

    @abstractmethod
    def restore_former(self) -> Any:
        """Return the component of 0.5, for a run of `simulate`, which stores no configuration."""


class ChangedSetting(NamedTuple):
    """A dotted key, its value for the behavior up to 0.5, and the value that replaced it."""

    key: str
    former: Any
    present: Any


# By the `_target_` that takes the setting.
CHANGED_SETTINGS = {
    "partitions.dirichlet_prior": ChangedSetting("partition.per_example", False, True),
    "strategies.fedadam": ChangedSetting("strategy.bias_correction", False, True),
    "strategies.fedala": ChangedSetting("strategy.weight_steps", 1, None),
    "strategies.fednova": ChangedSetting("strategy.form", "paper", "flower"),
    "strategies.fedsmoo": ChangedSetting("strategy.decay_in_sam", True, False),
    "strategies.fedyogi": ChangedSetting("strategy.bias_correction", False, True),
    "strategies.scaffold": ChangedSetting("strategy.form", "paper", "niid_bench"),
}


def restore_recipes(texts: Mapping[str, str]) -> dict[str, str]:
    """Return the files of 0.5 that differ from those of conf/ in more than `CHANGED_SETTINGS`."""
    flamby = yaml.safe_load(texts["experiment/flamby_heart.yaml"])
    del flamby["per_strategy"]["fedadagrad"]
    del flamby["published"]["sources"][0]["results"]["strategy=fedadagrad"]
    flamby["hydra"]["sweeper"]["params"]["strategy"] = "fedavg,fedprox,scaffold,fedadam,fedyogi"
    body = yaml.safe_dump(flamby, sort_keys=False)
    return {
        "experiment/flamby_heart.yaml": f"# @package _global_\n{body}",
        "experiment/stich_speedup.yaml": texts["experiment/legacy/stich_speedup.yaml"],
    }
