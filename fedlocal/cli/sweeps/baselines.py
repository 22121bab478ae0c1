"""Add the baselines of `baselines=true` to a sweep, each trained like the job it is added for."""

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from copy import deepcopy
from functools import cache
from typing import Any

from omegaconf import DictConfig, OmegaConf

from fedlocal.builders.baseline_settings import (
    Settings,
    TrainingSetup,
    match_length,
    match_optimizer,
    match_planned_steps,
    match_schedule,
    plan_length,
    resolve_training_setup,
)
from fedlocal.builders.data import cache_datasets_across_jobs
from fedlocal.cli.sweeps.sweep import Composer, Overrides
from fedlocal.settings.key_roles import (
    ALGORITHM_KEYS,
    BASELINES,
    LENGTH_KEYS,
    MATCHED_JOBS,
    SCHEDULE_KEYS,
)
from fedlocal.settings.named_clients import temporary_default_client_count
from fedlocal.settings.overrides import (
    flatten_unresolved,
    format_override_value,
    is_under_any_key,
    list_overrides,
    override_key,
    select_value,
)
from fedlocal.settings.per_strategy import PER_STRATEGY, select_own_overrides
from fedlocal.settings.schedule_horizon import fit_default_horizon
from fedlocal.settings.unused_settings import find_unused_lr_and_step_settings

# Keys of `inner` that the file of each option has; others must be added with ++.
_MUON_KEYS = ("inner.momentum", "inner.nesterov", "inner.adjust_lr", "inner.exclude")
_ADAM_KEYS = ("inner.betas", "inner.eps", "inner._target_")
_KEYS_BY_OPTIMIZER: dict[Any, tuple[str, ...]] = {
    "muon": _MUON_KEYS,
    "adam": _ADAM_KEYS,
    "adamw": _ADAM_KEYS,
}
# Further keys that change the steps of local epochs, and that baselines do not inherit.
_EPOCH_KEYS = ("strategy.epochs", "participation", "sampling", "redundancy")
# Groups that a baseline should run without.
_FEDERATED_GROUPS = (
    "attack",
    "faults",
    "privacy",
    "availability",
    "deadline",
    "uplink",
    "downlink",
)


def add_baselines(
    jobs: Sequence[Overrides], sweep: DictConfig, compose: Composer
) -> tuple[list[list[str]], list[str]]:
    """Return a sweep's jobs and their baselines, and messages on those that train differently.

    All of them evaluate their clients, unless `evaluate.clients` is stated.

    Raises:
        ValueError: A job sets `rounds`, and their lengths are not known in advance.
    """
    is_stated = any(override_key(one) == "evaluate.clients" for job in jobs for one in job)
    methods = [[*job, *["evaluate.clients=true"] * (not is_stated)] for job in jobs]
    matcher = _BaselineMatcher(sweep, compose)
    with cache_datasets_across_jobs():
        added = dict.fromkeys((*matcher.match(job, name),) for name in BASELINES for job in methods)
    existing = {*map(frozenset, methods)}
    baselines = [matcher.complete(job) for job in added if job and frozenset(job) not in existing]
    return [*methods, *baselines], [*matcher.messages]


class _BaselineMatcher:
    """Gives each baseline the optimizer and the length of its job; equal work shares a baseline.

    Attributes:
        messages: Messages about settings that could not be matched, as an ordered set.
    """

    def __init__(self, sweep: DictConfig, compose: Composer) -> None:
        self._sweep = sweep
        self._recipe_keys = [*flatten_unresolved(sweep)]
        self._compose = compose
        self._describe = cache(self._describe_job)
        self._plans = dict[tuple[str, ...], TrainingSetup]()
        self._first_by_work = dict[str, tuple[str, ...]]()
        # The jobs that share a baseline, each with the overrides that it would give the baseline.
        self._served = dict[tuple[str, ...], list[tuple[TrainingSetup, Overrides]]]()
        self.messages = dict[str, None]()

    def match(self, job: Overrides, name: str) -> Overrides:
        """Return the overrides of the baseline `name` for a job; [] if it has none."""
        training = self._describe((*job,))
        prefix = f"{PER_STRATEGY}.{name}."
        keys = [*self._recipe_keys, *map(override_key, job)]
        stated = {key.removeprefix(prefix) for key in keys if key.startswith(prefix)}
        is_tuned = any(
            key == "lr" or is_under_any_key(key, ("inner", "strategy")) for key in stated
        )
        overrides = [f"strategy={name}", *_select_inherited(job, None if is_tuned else training)]
        baseline = self._describe((*overrides,))
        if name == "pooled" and baseline and baseline.cfg.get("period") is not None:
            # It comes from a config file, and pooled training has one step in each round.
            overrides.append("~period")
            baseline = self._describe((*overrides,))
        if training is None or baseline is None:
            return [] if training is None and _states_rounds(job) else overrides
        if is_planned := _states_rounds(list_overrides(training.cfg)) or training.is_in_epochs:
            training = self._plan(job, training)
        if training.steps is None and _states_rounds(job):
            return []
        notes = _list_differences(training, baseline, stated, is_tuned)
        self.messages |= dict.fromkeys(notes)

        def format_settings(settings: Settings) -> Iterator[str]:
            # Reports do not treat the keys of `per_strategy` as conditions.
            known = _KEYS_BY_OPTIMIZER.get(training.optimizer.get("inner"), ())
            for key in (key for key in settings if key not in stated):
                start = "++" if key.startswith("inner.") and key not in known else f"+{prefix}"
                yield f"{start}{key}={format_override_value(settings[key])}"

        overrides += format_settings({} if is_tuned else match_optimizer(training, baseline))
        has_own_length = any(is_under_any_key(key, LENGTH_KEYS) for key in stated)
        if has_own_length or not (is_planned and training.steps and baseline.steps):
            return [*overrides, *format_settings(match_length(training, baseline))]
        others = _drop_length_overrides(overrides, baseline)
        overrides = [*others, *format_settings(match_planned_steps(training, baseline, name))]
        work = repr((others, training.steps, match_schedule(training, baseline, training.steps)))
        first = self._first_by_work.setdefault(work, (*overrides,))
        self._served.setdefault(first, []).append((training, overrides))
        return first

    def complete(self, baseline: Overrides) -> list[str]:
        """Return the final overrides for a result of `match`, with the jobs that it serves."""
        if not (served := self._served.get((*baseline,))):
            return [*baseline]
        # The shortest rounds follow a schedule most closely.
        _, overrides = max(served, key=lambda one: one[0].rounds)
        lengths = dict.fromkeys((*_describe_length(job),) for job, _ in served)
        overrides = [*overrides, f"{MATCHED_JOBS}={format_override_value([*map(list, lengths)])}"]
        if "override_dirname" in str(OmegaConf.to_container(self._sweep.hydra.sweep)):
            # The name of the folder would be too long.
            key = "hydra.job.config.override_dirname.exclude_keys"
            implied = [f"per_strategy.local_only.{one}" for one in ("period", "period.before")]
            excluded = [*OmegaConf.select(self._sweep, key), MATCHED_JOBS, *implied]
            overrides.append(f"{key}={format_override_value(excluded)}")
        return overrides

    def _plan(self, job: Overrides, training: TrainingSetup) -> TrainingSetup:
        """Return a job's training with its planned length, or refuse rounds of unknown lengths."""
        key = tuple(one for one in job if override_key(one) != "lr")
        try:
            plan = self._plans[key] = self._plans.get(key) or plan_length(training)
        except Exception as error:
            # The other jobs of the sweep may be valid.
            self.messages[f"the steps of a job cannot be given to baselines: {error}"] = None
            return training
        if plan.steps is None and _states_rounds(job):
            raise ValueError(
                "baselines=true needs steps= and stop_at_steps=true in place of rounds=: the local"
                f" steps of {training.name} are not known in advance with this period and sampling"
            )
        return training._replace(rounds=plan.rounds, steps=plan.steps)

    def _describe_job(self, job: tuple[str, ...]) -> TrainingSetup | None:
        """Return how a job trains; None if it is invalid, which the job itself reports."""
        cfg = self._compose(select_own_overrides(job))
        with suppress(Exception):
            return None if cfg is None else resolve_training_setup(cfg)


def _states_rounds(job: Overrides) -> bool:
    return "rounds" in map(override_key, job)


def _select_inherited(job: Overrides, training: TrainingSetup | None) -> Iterator[str]:
    """Yield the overrides that a job's baselines take unchanged.

    `training` tells whether a key such as `strategy.momentum` is the clients' or the server's.
    None leaves out all such keys.
    """
    values = {} if training is None else training.optimizer | {"strategy.lr": training.lr}
    # Baselines are synchronous, and cannot replay an order of arrivals.
    left_out = (*ALGORITHM_KEYS, *("clock", "clock.path") * ("clock=arrivals" in job))
    for one in job:
        key = override_key(one)
        is_clients = training and key in values and values[key] == select_value(training.cfg, key)
        is_own = key in left_out or is_under_any_key(key, ALGORITHM_KEYS)
        if is_clients or not is_own or key.partition(".")[0] == "inner":
            yield one


def _list_differences(
    job: TrainingSetup, baseline: TrainingSetup, stated: Collection[str], is_tuned: bool
) -> Iterator[str]:
    """Yield the messages on a baseline that cannot train like its job.

    `stated` has the baseline's keys in `per_strategy`, which may tune its optimizer.
    """
    choices = baseline.cfg.hydra.runtime.choices
    if not job.optimizer and not is_tuned:
        yield (
            f"the baselines of {job.name} use SGD, because no option of inner= is its client"
            f" optimizer; +{PER_STRATEGY}.pooled.KEY=VALUE changes a baseline"
        )
    if job.steps is None and not job.cfg.stop_at_steps:
        yield (
            f"{job.name} may take another number of local steps than its baselines, because its"
            " rounds have no fixed length; stop_at_steps=true gives all the same steps"
        )
    enabled = [
        one for one in _FEDERATED_GROUPS if choices.get(one) not in (None, "none", "identity")
    ]
    enabled += ["participation"] * (baseline.cfg.participation != 1)
    enabled += ["redundancy"] * bool(baseline.cfg.redundancy)
    if conditions := [key for key in enabled if key not in stated]:
        yield (
            f"the baseline {choices.strategy} also runs with the {', '.join(conditions)} that a"
            " config file sets; settings on the command line apply only to the methods"
        )
    if is_tuned and (optimizer := match_optimizer(job, baseline)):
        yield (
            f"{choices.strategy} has its own settings in {PER_STRATEGY}, so its optimizer differs"
            f" from that of {job.name} in {', '.join(key for key in optimizer if key != 'lr')}"
        )


def _drop_length_overrides(overrides: Overrides, baseline: TrainingSetup) -> list[str]:
    """Remove a baseline's `rounds`, and its `H` and `steps` unless another setting reads them."""
    replaced = (*LENGTH_KEYS, "rate.shift")
    written = flatten_unresolved(baseline.cfg)
    others = [one for key, one in written.items() if not is_under_any_key(key, replaced)]
    keys = ["H"] if baseline.cfg.stop_at_steps else ["H", "steps"]
    dropped = ["rounds", *(key for key in keys if f"${{{key}}}" not in str(others))]
    return [one for one in overrides if override_key(one) not in dropped]


def _describe_length(job: TrainingSetup) -> list[str]:
    """Return the settings of a job's length and schedule as a report shows them, as "key=value"."""
    cfg = deepcopy(job.cfg)
    deciding_keys = LENGTH_KEYS + _EPOCH_KEYS * job.is_in_epochs
    stated = map(override_key, list_overrides(cfg))
    keys = [key for key in stated if is_under_any_key(key, deciding_keys)]
    unused = find_unused_lr_and_step_settings(cfg)
    with temporary_default_client_count(cfg):
        fit_default_horizon(cfg, job.period.steps_in)
        values = {
            key: cfg.hydra.runtime.choices.get(key) or select_value(cfg, key)
            for key in ("rounds", "steps", *keys, *SCHEDULE_KEYS)
            if key not in unused
        }
    values.setdefault("steps", None if job.is_in_epochs else job.steps)
    return [f"{key}={value}" for key, value in values.items() if value is not None]
