"""Select the versions that three recipes had up to fedlocal 0.4, kept in conf/experiment/legacy.

`stich_speedup` kept its earlier form in 0.5 too.
"""

import re

_RECIPE_NAMES = "(fl_simulator_cifar10|pfl_cifar10|stich_speedup)"
_CHANGED_RECIPE = re.compile(rf"(?<![\w/]){_RECIPE_NAMES}\b")
# The override with which a user's files extend the earlier versions. No run keeps its key.
LEGACY_KEY = "_recipes_"
LEGACY_RECIPES_OVERRIDE = f"+{LEGACY_KEY}=legacy"


def to_legacy_experiment_override(override: str) -> str:
    """Rewrite an `experiment=` override to select the experiment configs of release 0.4.

    Only the three configs whose 0.4 versions are kept in conf/experiment/legacy are affected.

    >>> to_legacy_experiment_override("experiment=pfl_cifar10")
    'experiment=legacy/pfl_cifar10'
    >>> to_legacy_experiment_override("name=pfl_cifar10")
    'name=pfl_cifar10'
    """
    return (
        _CHANGED_RECIPE.sub(r"legacy/\1", override)
        if is_experiment_override(override)
        else override
    )


def pin_experiment_to_release(override: str, release: tuple[int, ...]) -> str:
    """Rewrite an old run's `experiment=` override to select the config that the run used.

    Args:
        override: A Hydra override stored with the run. It is returned as it is, unless it names a
            recipe (a file in conf/experiment) whose version of that time is now in legacy/.
        release: The version of fedlocal that stored the run, such as (0, 4).
    """
    repaired_in = (0, 6) if override.endswith("=stich_speedup") else (0, 5)
    return to_legacy_experiment_override(override) if release < repaired_in else override


def to_legacy_experiment_path(path: str) -> str:
    """Return the path of an experiment config's 0.4 version if one is kept, or else `path`.

    >>> to_legacy_experiment_path("experiment/pfl_cifar10")
    'experiment/legacy/pfl_cifar10'
    """
    return re.sub(rf"^/?experiment/{_RECIPE_NAMES}(\.yaml)?$", r"experiment/legacy/\1", path)


def is_legacy_experiment_override(override: str) -> bool:
    """Return whether a Hydra override selects the 0.4 version of an experiment config.

    >>> [
    ...     is_legacy_experiment_override(f"experiment=legacy/fl_simulator_cifar10{end}")
    ...     for end in ("", "_v5")
    ... ]
    [True, False]
    """
    return (
        is_experiment_override(override)
        and re.search(rf"legacy/{_RECIPE_NAMES}\b", override) is not None
    )


def is_experiment_override(override: str) -> bool:
    """Return whether a Hydra override has the form `experiment=NAME`, with or without `+`."""
    return override.lstrip("+").startswith("experiment=")
