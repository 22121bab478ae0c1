"""What each setting means for a resume, a report and a stack of jobs.

A key without an entry must stay the same at a resume, belongs to the method in a report, and may
differ in a stack.
"""

from enum import Flag, auto

from fedlocal.settings.schedule_horizon import BY_STEPS_KEY, DEFAULT_HORIZONS

# The methods that `baselines=true` adds to a sweep.
BASELINES = ("pooled", "local_only")
# Keys and groups that set the number of local steps in a run.
LENGTH_KEYS = ("rounds", "steps", "H", "period", "strategy.period")
# Keys that depend on the number of rounds.
SCHEDULE_KEYS = (*DEFAULT_HORIZONS, BY_STEPS_KEY, "rate.factor", "evaluate.every")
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
    "runtime.reuse": Role.FREE | Role.NEUTRAL,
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
