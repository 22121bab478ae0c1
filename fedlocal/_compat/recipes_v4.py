"""Recipes that described another experiment up to fedlocal 0.4; conf/experiment/legacy has them."""

import re

_REPAIRED = re.compile(r"(?<![\w/])(fl_simulator_cifar10|pfl_cifar10)\b")


def as_legacy(override: str) -> str:
    """Return an override that selects the earlier versions of the recipes that it names.

    >>> as_legacy("experiment=pfl_cifar10"), as_legacy("name=pfl_cifar10")
    ('experiment=legacy/pfl_cifar10', 'name=pfl_cifar10')
    """
    return _REPAIRED.sub(r"legacy/\1", override) if is_experiment(override) else override


def is_experiment(override: str) -> bool:
    """Return whether an override selects an experiment."""
    return override.lstrip("+").startswith("experiment=")
