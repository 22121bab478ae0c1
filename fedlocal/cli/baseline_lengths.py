"""Give the baselines of a job in rounds or epochs the local steps that it plans to take."""

from copy import deepcopy
from math import ceil
from typing import Any

from omegaconf import DictConfig, OmegaConf

from fedlocal.cli.sweep_jobs import Job
from fedlocal.config.baseline_settings import Settings, TrainingSetup, rescale_lr_schedule
from fedlocal.config.baselines import LENGTH_KEYS, MATCHED_JOBS, SCHEDULE_KEYS
from fedlocal.config.epoch_steps import list_steps_per_round
from fedlocal.config.named_clients import temporary_default_client_count
from fedlocal.config.overrides import (
    format_override_value,
    is_under_any_key,
    list_overrides,
    override_key,
)
from fedlocal.config.schedule_horizon import count_planned_rounds, fit_default_horizon
from fedlocal.config.unused_settings import find_unused_lr_and_step_settings
from fedlocal.slots.period import Epochs
from fedlocal.utils.flat_config import flatten

# Further keys that change the steps of local epochs, and that baselines do not inherit.
_EPOCH_KEYS = ("strategy.epochs", "participation", "sampling", "redundancy")
# The default number of evaluations in a run.
_EVALUATIONS = 100


def has_rounds_override(job: Job) -> bool:
    """Return whether a job's overrides state its number of rounds."""
    return "rounds" in map(override_key, job)


def is_measured_in_epochs(job: TrainingSetup) -> bool:
    """Return whether the job's total of local steps depends on its clients' sizes."""
    ends_at_steps = job.cfg.stop_at_steps and OmegaConf.is_interpolation(job.cfg, "rounds")
    return type(job.period) is Epochs and not ends_at_steps


def needs_plan(job: TrainingSetup) -> bool:
    """Return whether epochs or stated rounds, also of one strategy, decide the job's steps."""
    return has_rounds_override(list_overrides(job.cfg)) or is_measured_in_epochs(job)


def plan_length(job: TrainingSetup) -> TrainingSetup:
    """Return the job with the rounds and steps that it will take; `steps` is None if unknown.

    Raises:
        ConfigError: The job trains in epochs, and cannot be built.
    """
    if is_measured_in_epochs(job):
        steps = list_steps_per_round(job.cfg)
        return job if steps is None else job._replace(rounds=len(steps), steps=sum(steps))
    if job.steps is None:
        return job
    rounds = min(job.rounds, count_planned_rounds(job.cfg, job.period.steps_in))
    return job._replace(rounds=rounds, steps=job.period.steps_in(rounds))


def match_planned_steps(job: TrainingSetup, baseline: TrainingSetup, name: str) -> Settings:
    """Return the settings that give the baseline `name` exactly the job's steps and schedule."""
    assert job.steps is not None
    if name == "pooled":
        settings: Settings = {"rounds": job.steps}
        if is_measured_in_epochs(job) and OmegaConf.is_interpolation(job.cfg.evaluate, "every"):
            # Seeds differ in length, and a mean curve needs rounds that all of them evaluate.
            settings["evaluate.every"] = 1 << (ceil(job.steps / _EVALUATIONS) - 1).bit_length()
    else:
        settings = _divide_steps(job.steps, min(job.rounds, job.steps))
        if baseline.cfg.get("period") is not None:
            settings.setdefault("period", "constant")
    return settings | rescale_lr_schedule(job, baseline, settings["rounds"])


def _divide_steps(steps: int, rounds: int) -> Settings:
    """Return the settings that spread local steps evenly over rounds.

    >>> _divide_steps(7, 3)
    {'rounds': 3, 'H': 2, 'period': 'switch', 'period.before': 3, 'period.at': 1}
    """
    period, remainder = divmod(steps, rounds)
    longer_rounds = {"period": "switch", "period.before": period + 1, "period.at": remainder}
    return {"rounds": rounds, "H": period} | (longer_rounds if remainder else {})


class SharedBaselines:
    """Collects baselines with planned steps, so that jobs with equal work share theirs."""

    def __init__(self, sweep: DictConfig) -> None:
        self._sweep = sweep
        self._first_by_work = dict[str, tuple[str, ...]]()
        self._candidates = dict[tuple[str, ...], list[tuple[TrainingSetup, Job]]]()

    def add(
        self, overrides: Job, length: Job, job: TrainingSetup, baseline: TrainingSetup
    ) -> list[str]:
        """Add the baseline of a job; return the overrides of the first one with equal work."""
        assert job.steps is not None
        others = _drop_length_overrides(overrides, baseline)
        work = repr((others, job.steps, rescale_lr_schedule(job, baseline, job.steps)))
        first = self._first_by_work.setdefault(work, (*others, *length))
        self._candidates.setdefault(first, []).append((job, [*others, *length]))
        return [*first]

    def complete(self, first: Job) -> list[str]:
        """Return the final overrides for a result of `add`, with a record of the jobs it serves."""
        if not (candidates := self._candidates.get((*first,))):
            return [*first]
        # The shortest rounds follow a schedule most closely.
        _, overrides = max(candidates, key=lambda candidate: candidate[0].rounds)
        lengths = dict.fromkeys((*_describe_length(job),) for job, _ in candidates)
        record = f"{MATCHED_JOBS}={format_override_value([*map(list, lengths)])}"
        return [*overrides, record, *self._shorten_folder_name()]

    def _shorten_folder_name(self) -> list[str]:
        """Return an override that keeps the record out of a folder that is named by overrides."""
        if "override_dirname" not in str(OmegaConf.to_container(self._sweep.hydra.sweep)):
            return []
        key = "hydra.job.config.override_dirname.exclude_keys"
        implied = [f"per_strategy.local_only.{one}" for one in ("period", "period.before")]
        excluded = [*OmegaConf.select(self._sweep, key), MATCHED_JOBS, *implied]
        return [f"{key}={format_override_value(excluded)}"]


def _drop_length_overrides(overrides: Job, baseline: TrainingSetup) -> list[str]:
    """Remove a baseline's `rounds`, and its `H` and `steps` unless another setting reads them."""
    written: Any = OmegaConf.to_container(baseline.cfg, resolve=False)
    replaced = (*LENGTH_KEYS, "rate.shift", "hydra")
    others = [one for key, one in flatten(written).items() if not is_under_any_key(key, replaced)]
    keys = ["H"] if baseline.cfg.stop_at_steps else ["H", "steps"]
    dropped = ["rounds", *(key for key in keys if f"${{{key}}}" not in str(others))]
    return [one for one in overrides if override_key(one) not in dropped]


def _describe_length(job: TrainingSetup) -> list[str]:
    """Return the settings of a job's length and schedule as a report shows them, as "key=value"."""
    cfg = deepcopy(job.cfg)
    has_epochs = is_measured_in_epochs(job)
    deciding_keys = LENGTH_KEYS + _EPOCH_KEYS * has_epochs
    stated = map(override_key, list_overrides(cfg))
    keys = [key for key in stated if is_under_any_key(key, deciding_keys)]
    unused = find_unused_lr_and_step_settings(cfg)
    with temporary_default_client_count(cfg):
        fit_default_horizon(cfg, job.period.steps_in)
        values = {
            key: cfg.hydra.runtime.choices.get(key) or OmegaConf.select(cfg, key)
            for key in ("rounds", "steps", *keys, *SCHEDULE_KEYS)
            if key not in unused
        }
        values.setdefault("steps", None if has_epochs else job.steps)
        return [
            f"{key}={[*value] if OmegaConf.is_list(value) else value}"
            for key, value in values.items()
            if value is not None
        ]
