"""Settings of recipes and FedALA that fedlocal 0.6 changed to match their published sources.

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
    """Interface of a strategy component that replaced another as the default in release 0.6.

    It can rebuild the earlier default, so that a run of release 0.5 resumes as it began.
    """

    @abstractmethod
    def restore_former(self) -> Any:
        """Return the default component of release 0.5.

        A run of `simulate` needs this, since it stores no configuration to rebuild it from.
        """


class ChangedSetting(NamedTuple):
    """A setting whose value changed in release 0.6.

    Attributes:
        key: Dotted config key.
        legacy_value: Value that gives the behavior up to 0.5.
        current_value: Value since 0.6.
    """

    key: str
    legacy_value: Any
    current_value: Any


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


def rebuild_legacy_experiment_files(yaml_by_path: Mapping[str, str]) -> dict[str, str]:
    """Rebuild the 0.5 versions of the experiment configs `flamby_heart` and `stich_speedup`.

    Sweeps of release 0.5 need these files, which have changed by more than a setting's value.

    Args:
        yaml_by_path: The YAML text of the current config files, by their paths in conf/.

    Returns:
        The YAML text of the two rebuilt files, by their paths in conf/.
    """
    flamby = yaml.safe_load(yaml_by_path["experiment/flamby_heart.yaml"])
    del flamby["per_strategy"]["fedadagrad"]
    del flamby["published"]["sources"][0]["results"]["strategy=fedadagrad"]
    flamby["hydra"]["sweeper"]["params"]["strategy"] = "fedavg,fedprox,scaffold,fedadam,fedyogi"
    body = yaml.safe_dump(flamby, sort_keys=False)
    return {
        "experiment/flamby_heart.yaml": f"# @package _global_\n{body}",
        "experiment/stich_speedup.yaml": yaml_by_path["experiment/legacy/stich_speedup.yaml"],
    }
