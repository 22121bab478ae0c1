"""The keys and groups of a configuration, and their roles in a resume, a report and a stack.

conf/config.yaml has most of them; the optional keys are in no file. A key without a role must stay
the same at a resume, belongs to the method in a report, and may differ in a stack.
"""

import re
from collections.abc import Mapping
from enum import Flag, auto
from fractions import Fraction
from functools import cache
from importlib.resources import files
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf

from fedlocal.utils.files.reading import read_text

# A module, and a name in it.
DOTTED_NAME = re.compile(r"(?!\d)\w+(\.(?!\d)\w+)+")
# Groups that may have several options in a run.
MULTI_OPTION_GROUPS = ("metrics", "experiment")
# Keys of the group dataset that any loader may be given, with their types.
SHARED_DATASET_KEYS = {
    **dict.fromkeys(("limit", "train_limit", "folds", "fold"), int | None),
    "held_out": str | int | None,
    "public_examples": int | None,
    "stream": bool | None,
    "workers": int,
    "validation_only": bool,
}
# Keys of the group model that apply to any model, unless its function takes them itself.
SHARED_MODEL_KEYS = {
    "frozen_dtype": str | None,
    "gradient_checkpointing": bool,
    "forward": str | None,
    "adapter_only": bool,
}
# Keys of the group rate that fedlocal applies to any schedule, unless its target takes them itself.
SHARED_RATE_KEYS = {
    "warmup_steps": int | None,
    "warmup_first": float,
    "warmup_by_round": bool,
    "by_steps": bool,
    "decay_steps": int | None,
}
OPTIONAL_KEYS = {
    "partition.bins",
    "clock.gradients_per_step",
    *(f"dataset.{key}" for key in SHARED_DATASET_KEYS),
    *(f"model.{key}" for key in SHARED_MODEL_KEYS),
    *(f"rate.{key}" for key in SHARED_RATE_KEYS),
}

BY_STEPS_KEY = "rate.by_steps"
DECAY_STEPS_KEY = "rate.decay_steps"
# The defaults of conf/rate that say how long a schedule is.
DEFAULT_HORIZONS = {
    "rate.rounds": "${rounds}",
    "rate.rate.rounds": "${rounds}",
    "rate.at": ["${ceil_div:${rounds},2}", "${ceil_div:${mul:3,${rounds}},4}"],
    "rate.shift": "${mul:${H},${rounds}}",
}
INTERVAL_KEY = "evaluate.every"
# The resolver of that key whose value a run replaces by an interval that it can afford.
INTERVAL_BY_COST = "default_interval_by_cost:"

# Key of the run's record in a composed configuration. The summary stores it as `published`.
PUBLISHED_RECORD_KEY = "_published_"

# The methods that `baselines=true` adds to a sweep.
BASELINES = ("pooled", "local_only")
# Keys and groups that set the number of local steps in a run.
LENGTH_KEYS = ("rounds", "steps", "H", "period", "strategy.period")
# Keys that depend on the number of rounds.
SCHEDULE_KEYS = (*DEFAULT_HORIZONS, BY_STEPS_KEY, "rate.factor", INTERVAL_KEY)
# A baseline of jobs in rounds or epochs has this key: for each job, its values of the above.
MATCHED_JOBS = "baselines"
# Keys of a sweep that its jobs do not get.
TUNE_KEYS = ("tune", "tune_seeds")
# Settings that concern the method or its messages, which a baseline is not given as they are.
ALGORITHM_KEYS = (
    "strategy",
    "name",
    "uplink",
    "downlink",
    "mixing",
    "sampling",
    "companion",
    "correction",
    "period",
    "privacy",
    "attack",
    "faults",
    "deadline",
    "availability",
    "participation",
    "redundancy",
    "extensions",
    "model.personal",
    "model.personal_steps",
    "inner",
    "outer_rate",
    "runtime.arrivals",
)


@cache
def _read_primary_config() -> DictConfig:
    main = OmegaConf.create(read_text(Path(str(files("fedlocal.conf") / "config.yaml"))))
    assert isinstance(main, DictConfig)
    return main


@cache
def read_top_level_names() -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return (top-level keys, config group names) of conf/config.yaml."""
    main = _read_primary_config()
    chosen = [item for item in main.defaults if not isinstance(item, str)]
    groups = [str(name) for item in chosen for name in item if not str(name).startswith("override")]
    return tuple(str(key) for key in main if key not in ("defaults", "hydra")), tuple(groups)


def is_default_interval(written: object) -> bool:
    """Return whether the unresolved `evaluate.every` is a default, which a goal replaces."""
    return "default_interval" in str(written)


def shorten_interval(formula: str, share: Fraction) -> str:
    """Return a default `evaluate.every` as it is for a share of a run's rounds.

    >>> formula = shorten_interval("${default_interval:${rounds},100}", Fraction(1, 2))
    >>> formula, read_interval_share(formula)
    ('${default_interval:${ceil_div:${mul:${rounds},1},2},100}', Fraction(1, 2))
    """
    shorter = f"${{ceil_div:${{mul:${{rounds}},{share.numerator}}},{share.denominator}}}"
    return formula.replace("${rounds}", shorter)


def read_interval_share(formula: str) -> Fraction:
    """Return the share of a run's rounds for which its default `evaluate.every` is meant."""
    found = re.search(r"\$\{ceil_div:\$\{mul:\$\{rounds},(\d+)},(\d+)}", formula)
    return Fraction(int(found[1]), int(found[2])) if found else Fraction(1)


def is_builtin_target(target: object) -> bool:
    """Return whether a `_target_` lies in one of fedlocal's packages."""
    return str(target).startswith(("fedlocal.", "strategies.", "partitions."))


def is_primary_key(group: str, name: str) -> bool:
    """Return whether conf/config.yaml gives a key to every option of a group.

    >>> is_primary_key("model", "l2"), is_primary_key("model", "hidden")
    (True, False)
    """
    return name in _read_primary_config().get(group, {}).keys()


def parse_import_path(group: str, option: object) -> str | None:
    """Return the user's class or function that `group=module.Name` names; None for other options.

    >>> parse_import_path("model", "net.Small"), parse_import_path("model", "cnn.yaml")
    ('net.Small', None)
    """
    is_dotted = isinstance(option, str) and DOTTED_NAME.fullmatch(option)
    is_component = group != "experiment" and group in read_top_level_names()[1]
    is_file = str(option).endswith((".yaml", ".yml", ".py"))
    return str(option) if is_dotted and is_component and not is_file else None


def has_custom_dataset_loader(dataset_config: Any) -> bool:
    """Return whether the config `dataset_config` has a user-written loader as its `_target_`."""
    is_named = isinstance(dataset_config, Mapping) and "_target_" in dataset_config
    return is_named and not str(dataset_config["_target_"]).startswith("fedlocal.")


class Role(Flag):
    """The properties of a setting.

    Attributes:
        FREE: It may change when a run is resumed.
        NEUTRAL: It changes no result, so reports average over it.
        CONDITION: Reports compare methods only under equal values.
        STACKED: It is part of the objective, which all jobs of a batch share.
    """

    NONE = 0
    FREE = auto()
    NEUTRAL = auto()
    CONDITION = auto()
    STACKED = auto()


# An entry holds for all keys below it that have none of their own.
KEY_ROLES = {
    "name": Role.FREE,
    "K": Role.CONDITION,
    "H": Role.CONDITION,
    "steps": Role.FREE | Role.CONDITION,
    "rounds": Role.FREE | Role.CONDITION,
    "stop_at_steps": Role.FREE,
    "participation": Role.CONDITION,
    "redundancy": Role.CONDITION,
    "accumulate": Role.STACKED,
    "clip_norm": Role.STACKED,
    "dtype": Role.STACKED,
    "precision": Role.STACKED,
    "device": Role.STACKED,
    "accept": Role.FREE,
    "spill": Role.FREE,
    "dataset": Role.CONDITION | Role.STACKED,
    "dataset.workers": Role.FREE,
    # The digest of the data guards these two.
    "dataset.encoding": Role.FREE,
    "dataset.text": Role.FREE,
    "partition": Role.CONDITION,
    "model": Role.CONDITION | Role.STACKED,
    "model.adapter_only": Role.FREE | Role.NEUTRAL,
    "loss": Role.CONDITION | Role.STACKED,
    "augment": Role.STACKED,
    "attack": Role.CONDITION,
    "availability": Role.CONDITION,
    "faults": Role.CONDITION,
    "privacy": Role.CONDITION,
    "clock": Role.CONDITION,
    "deadline": Role.CONDITION,
    "runtime": Role.STACKED,
    "runtime.lanes": Role.FREE | Role.NEUTRAL,
    "runtime.inner.lanes": Role.FREE | Role.NEUTRAL,
    "runtime.reuse": Role.FREE | Role.NEUTRAL,
    "runtime.send_sums": Role.NEUTRAL,
    "runtime.timeout_seconds": Role.FREE,
    "runtime.patience_seconds": Role.FREE,
    "runtime.min_nodes": Role.FREE,
    "evaluate": Role.FREE,
    # These three change the training examples, or the columns of the metrics.
    "evaluate.clients": Role.NONE,
    "evaluate.client_fraction": Role.NONE,
    "evaluate.fine_tune_steps": Role.NONE,
    "scoring": Role.FREE,
    "goal": Role.FREE,
    "callbacks": Role.FREE,
    "checkpoint": Role.FREE | Role.NEUTRAL,
    "tracking": Role.FREE | Role.NEUTRAL,
    "baselines": Role.FREE | Role.NEUTRAL,
    **dict.fromkeys(TUNE_KEYS, Role.FREE | Role.NEUTRAL),
}


def has_role(key: str, role: Role) -> bool:
    """Return whether a dotted key has a role.

    >>> has_role("evaluate.every", Role.FREE), has_role("evaluate.clients", Role.FREE)
    (True, False)
    """
    while key and key not in KEY_ROLES:
        key = key.rpartition(".")[0]
    return role in KEY_ROLES.get(key, Role.NONE)


def list_keys(role: Role) -> list[str]:
    """Return the keys and groups that have a role."""
    return [key for key, roles in KEY_ROLES.items() if role in roles]
