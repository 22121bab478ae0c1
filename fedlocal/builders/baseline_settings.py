"""Find how a job trains, and the settings with which a baseline trains alike."""

from copy import deepcopy
from dataclasses import fields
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
from fedlocal.builders.run import UNRECORDED, build
from fedlocal.builders.user_method import build_user_method
from fedlocal.data.lazy.prefetch import prefetch_worker_scope
from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.rounds.cohorts.cohort import compute_scheduled_steps
from fedlocal.settings.errors import instantiate_group, instantiate_optional
from fedlocal.settings.hydra_state import imitate_job
from fedlocal.settings.named_clients import temporary_default_client_count
from fedlocal.settings.overrides import select_value
from fedlocal.settings.schedule_horizon import count_planned_rounds, fit_default_horizon
from fedlocal.settings.unused_settings import find_unused_lr_and_step_settings
from fedlocal.slots.correction import decay_of
from fedlocal.slots.guarantees import Timing
from fedlocal.slots.inner import SGD, Adam, AdamW, Momentum
from fedlocal.slots.inner.adamw import LayeredAdamW, Muon
from fedlocal.slots.period import Epochs, Period, period_of
from fedlocal.slots.sampling.base import Candidates
from fedlocal.utils.run_warnings import silence_warnings
from fedlocal.vectors.trees import is_present

Settings = dict[str, Any]
# The option of `inner` for each optimizer. A class precedes its base classes.
_OPTIONS = {SGD: "sgd", Muon: "muon", Adam: "adam", AdamW: "adamw"}
# The default number of evaluations in a run.
_EVALUATIONS = 100


class TrainingSetup(NamedTuple):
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


def resolve_training_setup(cfg: DictConfig) -> TrainingSetup:
    """Build a job's strategy to find its client optimizer, learning rate, rounds and steps."""
    with temporary_default_client_count(cfg):
        if (built := build_user_method(deepcopy(cfg))) is not None:
            method, protocol = built
            # A Method may create an optimizer itself; if none is given, the baselines keep theirs.
            optimizer = _describe_optimizer(protocol.list_changes().get("inner"))
            period = period_of(method.period, method.epochs)
            steps = period.steps_in(cfg.rounds)
            return TrainingSetup(cfg, optimizer, method.lr, cfg.rounds, steps, period)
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
        return TrainingSetup(cfg, optimizer, lr, rounds, period.steps_in(rounds), period)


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


def match_optimizer(job: TrainingSetup, baseline: TrainingSetup) -> Settings:
    """Return the settings that give a baseline the job's optimizer; {} if it has that already."""
    lacking = {key: one for key, one in job.optimizer.items() if baseline.optimizer.get(key) != one}
    if "inner._target_" in lacking:
        # This class takes no null for a default.
        lacking |= {key: job.optimizer[key] for key in ("inner.betas", "inner.eps")}
    # An option of `inner` may change the default of `lr`.
    if isinstance(job.lr, int | float) and lacking:
        lacking |= {"lr": job.lr} if "inner" in lacking or job.lr != baseline.lr else {}
    return lacking


def match_length(job: TrainingSetup, baseline: TrainingSetup) -> Settings:
    """Return the `rounds` and the schedule with which a baseline keeps up with a job's steps."""
    rounds = baseline.rounds
    if job.steps and baseline.steps and "steps" in find_unused_lr_and_step_settings(baseline.cfg):
        # A file has fixed the rounds, and those of a baseline may have fewer local steps.
        rounds = ceil(job.steps * baseline.rounds / baseline.steps)
    settings: Settings = {} if rounds == baseline.rounds else {"rounds": rounds}
    if rounds != job.rounds:
        settings |= match_schedule(job, baseline, rounds)
    # An override without effect would repeat the baseline of another job.
    return {} if settings == {"rate.shift": select_value(baseline.cfg, "rate.shift")} else settings


def match_planned_steps(job: TrainingSetup, baseline: TrainingSetup, name: str) -> Settings:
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
    return settings | match_schedule(job, baseline, settings["rounds"])


def match_schedule(job: TrainingSetup, baseline: TrainingSetup, rounds: int) -> Settings:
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


def plan_length(job: TrainingSetup) -> TrainingSetup:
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
