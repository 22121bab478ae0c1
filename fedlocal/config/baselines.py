"""The keys by which a sweep's baselines, `pooled` and `local_only`, differ from its methods."""

from fedlocal.config.schedule_horizon import BY_STEPS_KEY, DEFAULT_HORIZONS

BASELINES = ("pooled", "local_only")
# Keys and groups that set the number of local steps in a run.
LENGTH_KEYS = ("rounds", "steps", "H", "period", "strategy.period")
# Keys that depend on the number of rounds.
SCHEDULE_KEYS = (*DEFAULT_HORIZONS, BY_STEPS_KEY, "rate.factor", "evaluate.every")
# A baseline of jobs in rounds or epochs has this key: for each job, its values of the above.
MATCHED_JOBS = "baselines"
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
