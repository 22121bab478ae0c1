"""A recipe's settings of an option that the user replaces."""

import pytest

from fedlocal.config.compose import compose

SMALL = "K=2 rounds=1 period.epochs=1 participation=1 model=mlp dataset=digits dataset.limit=60"


@pytest.mark.parametrize("recipe", ["fl_simulator_cifar10", "pfl_cifar10"])
def test_the_released_recipes_run_with_other_options(summary, recipe):
    found = summary(f"experiment={recipe}", *SMALL.split(), "partition=iid", "augment=none")
    assert "normalize" not in found["config"]["dataset"]


def test_settings_that_the_option_has_or_the_user_types_stay():
    cfg = compose("experiment=fl_simulator_cifar10 model=resnet18_gn dataset=npz").cfg
    assert "norm" not in cfg.model and cfg.dataset.normalize == "standard"
    assert compose("experiment=fl_simulator_cifar10 model=own model.norm=x").cfg.model.norm == "x"
