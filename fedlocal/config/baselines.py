"""`baselines=true`: add sweep jobs for centralized training and for local-only training."""

from collections.abc import Callable, Sequence

from fedlocal.config.overrides import is_under_any_key, override_key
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


def is_federated_only_config_key(key: str) -> bool:
    """Return whether a dotted config key is specific to federated training, as `uplink` is.

    The centralized and local-only baselines of a sweep do not inherit overrides of such keys.
    """
    return is_under_any_key(key, ALGORITHM_KEYS)


def is_client_optimizer_config_key(key: str) -> bool:
    """Return whether a config key is `inner` or `inner.*`, which configure the client optimizer."""
    return key.partition(".")[0] == "inner"


def append_baseline_jobs(
    jobs: Sequence[Sequence[str]],
    adapt_baseline: Callable[[Sequence[str], Sequence[str]], Sequence[str]] = lambda _, plain: (
        plain
    ),
) -> list[list[str]]:
    """Return a sweep's jobs followed by their baselines, all with per-client evaluation.

    The baselines are centralized (`pooled`) and `local_only` training on the same data.

    Args:
        jobs: Overrides of each job.
        adapt_baseline: Takes a job's overrides and those of its baseline with plain SGD, and
            returns the baseline's final overrides, or none to omit it. The default keeps them.

    >>> for job in append_baseline_jobs([["strategy=fedprox", "strategy.mu=1", "seed=3"]]):
    ...     print(*job)
    strategy=fedprox strategy.mu=1 seed=3 evaluate.clients=true
    strategy=pooled seed=3 evaluate.clients=true
    strategy=local_only seed=3 evaluate.clients=true
    """
    keys = {override_key(one) for job in jobs for one in job}
    evaluated_jobs = [
        [*job, *["evaluate.clients=true"] * ("evaluate.clients" not in keys)] for job in jobs
    ]
    common = [_select_baseline_overrides(job) for job in evaluated_jobs]
    added = dict.fromkeys(
        (*adapt_baseline(job, [f"strategy={strategy}", *others]),)
        for strategy in BASELINES
        for job, others in zip(evaluated_jobs, common, strict=True)
    )
    existing = {frozenset(job) for job in evaluated_jobs}
    return [*evaluated_jobs, *([*job] for job in added if job and frozenset(job) not in existing)]


def _select_baseline_overrides(job: Sequence[str]) -> list[str]:
    """Return the overrides of a sweep job that its centralized and local-only baselines inherit.

    Settings of the federated algorithm are left out. So is `clock=arrivals`, the replay of an
    asynchronous run, because the baselines are synchronous.
    """
    arrival_keys = ("clock", "clock.path") if "clock=arrivals" in job else ()
    keys = map(override_key, job)
    pairs = zip(keys, job, strict=True)
    return [
        one for key, one in pairs if not (is_federated_only_config_key(key) or key in arrival_keys)
    ]
