"""Add the baselines of `baselines=true` to a sweep, each trained like the job it is added for."""

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import fields
from functools import cache
from math import ceil
from typing import Any, NamedTuple

import numpy as np
import torch
from omegaconf import DictConfig, OmegaConf, open_dict

from fedlocal.builders.client_optimizer import (
    apply_client_optimizer,
    is_sgd_or_adam_configured,
    unwrap_optimizer,
)
from fedlocal.builders.components import build_user_method
from fedlocal.builders.data import cache_datasets_across_jobs
from fedlocal.builders.run import UNRECORDED, build
from fedlocal.builders.run_length import (
    count_planned_rounds,
    fill_stop_at_steps,
    fit_default_horizon,
)
from fedlocal.cli.sweeps.sweep import Composer, Overrides
from fedlocal.data.lazy.prefetch import prefetch_worker_scope
from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.rounds.cohorts.cohort import compute_scheduled_steps
from fedlocal.settings.hydra_state import imitate_job
from fedlocal.settings.known_keys import (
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
from fedlocal.settings.targets import instantiate_group, instantiate_optional
from fedlocal.settings.unused_settings import find_unused_lr_and_step_settings
from fedlocal.slots.component import Timing
from fedlocal.slots.correction import decay_of
from fedlocal.slots.inner import SGD, Adam, AdamW, Momentum
from fedlocal.slots.inner.adamw import LayeredAdamW, Muon
from fedlocal.slots.period import Epochs, Period, period_of
from fedlocal.slots.sampling.base import Candidates
from fedlocal.utils.run_warnings import silence_warnings
from fedlocal.vectors.trees import is_present

# Keys of `inner` that the file of each option has; others must be added with ++.
_ADAM_KEYS = ("inner.betas", "inner.eps", "inner._target_")
_KEYS_BY_OPTIMIZER: dict[Any, tuple[str, ...]] = {
    "muon": ("inner.momentum", "inner.nesterov", "inner.adjust_lr", "inner.exclude"),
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

Settings = dict[str, Any]
# The option of `inner` for each optimizer. A class precedes its base classes.
_OPTIONS = {SGD: "sgd", Muon: "muon", Adam: "adam", AdamW: "adamw"}
# The default number of evaluations in a run.
_EVALUATIONS = 100


class _JobTraining(NamedTuple):
    """The client optimizer and the training length of a job.

    Attributes:
        cfg: The job's configuration, with Hydra's own part.
        optimizer: The settings that reproduce the client optimizer; empty if no option can.
        lr: The learning rate.
        rounds: The number of rounds.
        steps: A client's local steps over all rounds; None if they are not known in advance.
        period: The rule for the local steps of a round.
    """

    cfg: DictConfig
    optimizer: Settings
    lr: Any
    rounds: int
    steps: int | None
    period: Period

    @property
    def name(self) -> str:
        """The job's choice of a strategy."""
        return f"strategy={self.cfg.hydra.runtime.choices.strategy}"

    @property
    def is_in_epochs(self) -> bool:
        """Return whether the total of local steps depends on the clients' sizes."""
        ends_at_steps = self.cfg.stop_at_steps and OmegaConf.is_interpolation(self.cfg, "rounds")
        return type(self.period) is Epochs and not ends_at_steps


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
        self._plans = dict[tuple[str, ...], _JobTraining]()
        self._first_by_work = dict[str, tuple[str, ...]]()
        # The jobs that share a baseline, each with the overrides that it would give the baseline.
        self._served = dict[tuple[str, ...], list[tuple[_JobTraining, Overrides]]]()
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
        if name == "pooled" and baseline and baseline.cfg.strategy.weights != "examples":
            # A recipe has stated the weights of its methods, but pooling counts each example once.
            key = "strategy.weights"
            overrides += [f"+{prefix}{key}=examples"] * (key not in stated)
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

        overrides += format_settings({} if is_tuned else _match_optimizer(training, baseline))
        has_own_length = any(is_under_any_key(key, LENGTH_KEYS) for key in stated)
        if has_own_length or not (is_planned and training.steps and baseline.steps):
            return [*overrides, *format_settings(_match_length(training, baseline))]
        others = _drop_length_overrides(overrides, baseline)
        overrides = [*others, *format_settings(_match_planned_steps(training, baseline, name))]
        work = repr((others, training.steps, _match_schedule(training, baseline, training.steps)))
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

    def _plan(self, job: Overrides, training: _JobTraining) -> _JobTraining:
        """Return a job's training with its planned length, or refuse rounds of unknown lengths."""
        key = tuple(one for one in job if override_key(one) != "lr")
        try:
            plan = self._plans[key] = self._plans.get(key) or _plan_length(training)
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

    def _describe_job(self, job: tuple[str, ...]) -> _JobTraining | None:
        """Return how a job trains; None if it is invalid, which the job itself reports."""
        if (cfg := self._compose(select_own_overrides(job))) is None:
            return None
        with suppress(Exception):
            training = _resolve_training_setup(deepcopy(cfg))
            fill_stop_at_steps(training.cfg, training.period)
            return training


def _states_rounds(job: Overrides) -> bool:
    return "rounds" in map(override_key, job)


def _select_inherited(job: Overrides, training: _JobTraining | None) -> Iterator[str]:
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
    job: _JobTraining, baseline: _JobTraining, stated: Collection[str], is_tuned: bool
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
    if is_tuned and (optimizer := _match_optimizer(job, baseline)):
        yield (
            f"{choices.strategy} has its own settings in {PER_STRATEGY}, so its optimizer differs"
            f" from that of {job.name} in {', '.join(key for key in optimizer if key != 'lr')}"
        )


def _drop_length_overrides(overrides: Overrides, baseline: _JobTraining) -> list[str]:
    """Remove a baseline's `rounds`, and its `H` and `steps` unless another setting reads them."""
    replaced = (*LENGTH_KEYS, "rate.shift")
    written = flatten_unresolved(baseline.cfg)
    others = [one for key, one in written.items() if not is_under_any_key(key, replaced)]
    keys = ["H"] if baseline.cfg.stop_at_steps else ["H", "steps"]
    dropped = ["rounds", *(key for key in keys if f"${{{key}}}" not in str(others))]
    return [one for one in overrides if override_key(one) not in dropped]


def _describe_length(job: _JobTraining) -> list[str]:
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


def _resolve_training_setup(cfg: DictConfig) -> _JobTraining:
    """Build a job's strategy to find its client optimizer, learning rate, rounds and steps."""
    with temporary_default_client_count(cfg):
        if (built := build_user_method(deepcopy(cfg))) is not None:
            method, protocol = built
            # A Method may create an optimizer itself; if none is given, the baselines keep theirs.
            optimizer = _describe_optimizer(protocol.list_changes().get("inner"))
            period = period_of(method.period, method.epochs)
            steps = period.steps_in(cfg.rounds)
            return _JobTraining(cfg, optimizer, method.lr, cfg.rounds, steps, period)
        make_strategy = instantiate_group("strategy", cfg.strategy, _convert_="all", _partial_=True)
        strategy = make_strategy()
        if cfg.get("inner") is None or is_sgd_or_adam_configured(cfg):
            inner = unwrap_optimizer(apply_client_optimizer(cfg, strategy, make_strategy).inner)
            optimizer = _describe_optimizer(inner, decay_of(strategy.correction))
        else:
            # The option takes over the settings of the strategy's AdamW, unless it has its own.
            inner = strategy.inner
            optimizer = _describe_optimizer(inner) | {"inner": cfg.hydra.runtime.choices.inner}
            optimizer.pop("inner._target_", None)
            optimizer |= {f"inner.{key}": value for key, value in cfg.inner.items()}
        period = instantiate_optional(cfg, "period") or strategy.period
        rounds = strategy.rounds or cfg.rounds
        lr = cfg.strategy.get("lr", getattr(inner, "lr", None))
        return _JobTraining(cfg, optimizer, lr, rounds, period.steps_in(rounds), period)


def _describe_optimizer(optimizer: Any, outer_decay: float = 0.0) -> Settings:
    """Return the settings that reproduce SGD, Adam, AdamW or Muon; {} for another optimizer.

    `outer_decay` is the weight decay that the strategy applies outside the optimizer.
    """
    if not isinstance(optimizer, SGD | AdamW):
        return {}
    has_momentum = isinstance(optimizer, Momentum)
    settings: Settings = {
        "inner": next(name for kind, name in _OPTIONS.items() if isinstance(optimizer, kind)),
        "strategy.momentum": optimizer.momentum if has_momentum else 0.0,
        "strategy.nesterov": optimizer.nesterov if has_momentum else False,
        "strategy.weight_decay": optimizer.weight_decay + outer_decay,
    }
    names = [] if isinstance(optimizer, SGD) else ["betas", "eps"]
    if isinstance(optimizer, Muon):
        inherited = {one.name for one in fields(LayeredAdamW)}
        names += [one.name for one in fields(Muon) if one.repr and one.name not in inherited]
    if isinstance(optimizer, LayeredAdamW) and optimizer.decayed != "all":
        names.append("decayed")
        if not isinstance(optimizer, Muon):
            settings["inner._target_"] = f"{LayeredAdamW.__module__}.{LayeredAdamW.__name__}"
    for name in names:
        value = getattr(optimizer, name)
        settings[f"inner.{name}"] = [*value] if isinstance(value, tuple) else value
    return settings


def _match_optimizer(job: _JobTraining, baseline: _JobTraining) -> Settings:
    """Return the settings that give a baseline the job's optimizer; {} if it has that already."""
    lacking = {key: one for key, one in job.optimizer.items() if baseline.optimizer.get(key) != one}
    if "inner._target_" in lacking:
        # This class takes no null for a default.
        lacking |= {key: job.optimizer[key] for key in ("inner.betas", "inner.eps")}
    # An option of `inner` may change the default of `lr`.
    if isinstance(job.lr, int | float) and lacking:
        lacking |= {"lr": job.lr} if "inner" in lacking or job.lr != baseline.lr else {}
    return lacking


def _match_length(job: _JobTraining, baseline: _JobTraining) -> Settings:
    """Return the `rounds` and the schedule with which a baseline keeps up with a job's steps."""
    rounds = baseline.rounds
    if job.steps and baseline.steps and "steps" in find_unused_lr_and_step_settings(baseline.cfg):
        # A file has fixed the rounds, and those of a baseline may have fewer local steps.
        rounds = ceil(job.steps * baseline.rounds / baseline.steps)
    settings: Settings = {} if rounds == baseline.rounds else {"rounds": rounds}
    if rounds != job.rounds:
        settings |= _match_schedule(job, baseline, rounds)
    # An override without effect would repeat the baseline of another job.
    return {} if settings == {"rate.shift": select_value(baseline.cfg, "rate.shift")} else settings


def _match_planned_steps(job: _JobTraining, baseline: _JobTraining, name: str) -> Settings:
    """Return the settings that give the baseline `name` exactly the job's steps and schedule."""
    assert job.steps is not None
    settings: Settings = {"rounds": job.steps if name == "pooled" else min(job.rounds, job.steps)}
    if name != "pooled":
        settings["H"], remainder = divmod(job.steps, settings["rounds"])
        if remainder:
            longer = settings["H"] + 1
            settings |= {"period": "switch", "period.before": longer, "period.at": remainder}
        elif baseline.cfg.get("period") is not None:
            settings["period"] = "constant"
    elif job.is_in_epochs and OmegaConf.is_interpolation(job.cfg.evaluate, "every"):
        # Seeds differ in length, and a mean curve needs rounds that all of them evaluate.
        settings["evaluate.every"] = 1 << (ceil(job.steps / _EVALUATIONS) - 1).bit_length()
    return settings | _match_schedule(job, baseline, settings["rounds"])


def _match_schedule(job: _JobTraining, baseline: _JobTraining, rounds: int) -> Settings:
    """Return the settings that stretch a job's built-in schedule over `rounds` of its baseline."""
    rate = job.cfg.get("rate")
    target = OmegaConf.select(baseline.cfg, "rate._target_")
    if rate is None or rate._target_ != target or not target.startswith("fedlocal."):
        return {}
    ratio = rounds / job.rounds

    def stretch(count: int) -> int:
        steps = job.period.steps_in(count)
        return ceil((steps * job.rounds / job.steps if steps and job.steps else count) * ratio)

    settings = Settings()
    written: Any = OmegaConf.to_container(rate)
    with temporary_default_client_count(job.cfg):
        if target.endswith(".ExponentialRate"):
            settings["rate.factor"] = rate.factor ** (1 / ratio)
        if "shift" in rate and OmegaConf.is_interpolation(rate, "shift"):
            fit_default_horizon(fitted := deepcopy(job.cfg), job.period.steps_in)
            settings["rate.shift"] = fitted.rate.shift
        # A reference to `rounds` follows the baseline's rounds.
        if "at" in written and "${rounds}" not in str(written["at"]):
            settings["rate.at"] = [*map(stretch, rate.at)]
        for key in ("rounds", "rate.rounds") if "${rounds}" not in str(written) else ():
            if (value := OmegaConf.select(rate, key)) is not None:
                settings[f"rate.{key}"] = stretch(value)
    return settings


def _plan_length(job: _JobTraining) -> _JobTraining:
    """Return the job with the rounds and steps that it will take; `steps` is None if unknown.

    A job in epochs is built for that, with its data.

    Raises:
        ConfigError: Such a job is invalid.
    """
    if not job.is_in_epochs:
        if job.steps is None:
            return job
        rounds = min(job.rounds, count_planned_rounds(job.cfg, job.period.steps_in))
        return job._replace(rounds=rounds, steps=job.period.steps_in(rounds))
    cfg = deepcopy(job.cfg)
    with open_dict(cfg):
        del cfg["hydra"]
        cfg.update(UNRECORDED | {"device": "cpu", "precision": "full"})
    # The sweep may still fork, so no threads may start.
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        with imitate_job(job.cfg), silence_warnings(), prefetch_worker_scope():
            steps = _list_steps_per_round(build(cfg).simulation)
    finally:
        torch.set_num_threads(threads)
    return job if steps is None else job._replace(rounds=len(steps), steps=sum(steps))


def _list_steps_per_round(sim: AnySimulation) -> list[int] | None:
    """Return the busiest client's steps in each round, if all clients are available and finish.

    The result is None if the cohorts depend on the training or on arrival times.
    """
    counts = sim.clients.counts
    if isinstance(sim, MethodSimulation):
        choose = sim.protocol.sampling.choose
        seed = sim.seed
    else:
        sampling = sim.strategy.sampling
        choose = sampling.choose
        seed = sim.draw_seed
        learns = sampling.polls or is_present(sampling.init(len(counts)))
        if learns or sim.strategy.timing is Timing.ASYNCHRONOUS:
            return None
    candidates = Candidates(
        clients=np.arange(len(counts)),
        num_clients=len(counts),
        participation=sim.participation,
        seed=seed,
        round_index=0,
        counts=counts,
        weigh=lambda clients: counts[clients] / counts[clients].sum(),
    )
    steps = list[int]()
    for round_index in range(sim.rounds):
        cohort = choose((), candidates._replace(round_index=round_index))
        if isinstance(sim, MethodSimulation):
            taken = [sim.data.count_steps(one, round_index, sim.seed) for one in cohort]
        else:
            taken = compute_scheduled_steps(sim, (), round_index, cohort)
        steps.append(int(np.max(taken, initial=0)))
        if sim.max_steps and sum(steps) >= sim.max_steps:
            break
    return steps
