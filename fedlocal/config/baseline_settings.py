"""The settings with which a baseline trains like a strategy: optimizer, length and schedule."""

from collections.abc import Iterator
from copy import deepcopy
from dataclasses import fields
from math import ceil
from typing import Any, NamedTuple

from omegaconf import DictConfig, OmegaConf

from fedlocal.config.client_optimizer import (
    apply_client_optimizer,
    is_sgd_or_adam_configured,
    unwrap_optimizer,
)
from fedlocal.config.errors import instantiate_group
from fedlocal.config.named_clients import temporary_default_client_count
from fedlocal.config.schedule_horizon import fit_default_horizon
from fedlocal.config.unused_settings import find_unused_lr_and_step_settings
from fedlocal.config.user_method import build_user_method
from fedlocal.slots.correction import decay_of
from fedlocal.slots.inner import SGD, Adam, AdamW, Momentum
from fedlocal.slots.inner.adamw import LayeredAdamW
from fedlocal.slots.inner.muon import Muon
from fedlocal.slots.period import Period, period_of

Settings = dict[str, Any]


class TrainingSetup(NamedTuple):
    """The client optimizer and the training length of a job, for baseline jobs to copy.

    Attributes:
        cfg: The job's configuration.
        optimizer: Config values, by dotted key, that reproduce the client optimizer; empty if no
            config option can express it.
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


def resolve_training_setup(cfg: DictConfig) -> TrainingSetup:
    """Build a job's strategy to find its client optimizer, learning rate, rounds and steps."""
    with temporary_default_client_count(cfg):
        if (built := build_user_method(deepcopy(cfg))) is not None:
            method, protocol = built
            inner = protocol.list_changes().get("inner")
            # A Method may create an optimizer itself; if none is given, the baselines keep theirs.
            optimizer = _optimizer_to_config_values(inner, 0.0)
            period = period_of(method.period, method.epochs)
            steps = period.steps_in(cfg.rounds)
            return TrainingSetup(cfg, optimizer, method.lr, cfg.rounds, steps, period)
        make_strategy = instantiate_group("strategy", cfg.strategy, _convert_="all", _partial_=True)
        strategy = make_strategy()
        if cfg.get("inner") is None or is_sgd_or_adam_configured(cfg):
            inner = unwrap_optimizer(apply_client_optimizer(cfg, strategy, make_strategy).inner)
            optimizer = _optimizer_to_config_values(inner, decay_of(strategy.correction))
        else:
            # The option takes over the settings of the strategy's AdamW, unless it has its own.
            inner = strategy.inner
            inherited = _optimizer_to_config_values(inner, 0.0) | {
                "inner": cfg.hydra.runtime.choices.inner
            }
            inherited.pop("inner._target_", None)
            optimizer = inherited | {f"inner.{key}": value for key, value in cfg.inner.items()}
        period = instantiate_group("period", cfg.get("period"), _convert_="all") or strategy.period
        rounds = strategy.rounds or cfg.rounds
        lr = cfg.strategy.get("lr", getattr(inner, "lr", None))
        return TrainingSetup(cfg, optimizer, lr, rounds, period.steps_in(rounds), period)


def _optimizer_to_config_values(client_optimizer: Any, extra_weight_decay: float) -> Settings:
    """Return the config values, by dotted key, that reproduce `client_optimizer`.

    `extra_weight_decay` is weight decay that the strategy applies outside the optimizer; it is
    added to the optimizer's own. The result is empty for an optimizer other than SGD, Adam, AdamW
    or Muon.
    """
    if not isinstance(client_optimizer, SGD | AdamW):
        return {}
    has_momentum = isinstance(client_optimizer, Momentum)
    settings: Settings = {
        "strategy.momentum": client_optimizer.momentum if has_momentum else 0.0,
        "strategy.nesterov": client_optimizer.nesterov if has_momentum else False,
        "strategy.weight_decay": client_optimizer.weight_decay + extra_weight_decay,
    }
    if isinstance(client_optimizer, SGD):
        return {"inner": "sgd"} | settings
    if isinstance(client_optimizer, Muon):
        option = "muon"
    elif isinstance(client_optimizer, Adam):
        option = "adam"
    else:
        option = "adamw"
    names = ["betas", "eps"]
    if isinstance(client_optimizer, Muon):
        inherited = {one.name for one in fields(LayeredAdamW)}
        names += [one.name for one in fields(Muon) if one.repr and one.name not in inherited]
    if isinstance(client_optimizer, LayeredAdamW) and client_optimizer.decayed != "all":
        names.append("decayed")
        if not isinstance(client_optimizer, Muon):
            settings["inner._target_"] = f"{LayeredAdamW.__module__}.{LayeredAdamW.__name__}"
    values = {f"inner.{name}": getattr(client_optimizer, name) for name in names}
    lists = {key: [*value] for key, value in values.items() if isinstance(value, tuple)}
    return {"inner": option} | settings | values | lists


def derive_baseline_optimizer_settings(job: TrainingSetup, baseline: TrainingSetup) -> Settings:
    """Return the config values that a baseline job must change to use the optimizer of `job`.

    They include the job's `lr` where needed. If the two optimizers already agree, the result is
    empty, and the baseline keeps its learning rate.
    """
    baseline_optimizer = baseline.optimizer
    lacking = {
        key: value for key, value in job.optimizer.items() if baseline_optimizer.get(key) != value
    }
    if "inner._target_" in lacking:
        # This class takes no null for a default.
        lacking |= {key: job.optimizer[key] for key in ("inner.betas", "inner.eps")}
    # An option of `inner` may change the default of `lr`.
    if isinstance(job.lr, int | float) and lacking:
        lacking |= {"lr": job.lr} if "inner" in lacking or job.lr != baseline.lr else {}
    return lacking


def derive_baseline_length_settings(job: TrainingSetup, baseline: TrainingSetup) -> Settings:
    """Return the config values that make a baseline job train as long as `job` does.

    A baseline's round may have fewer local steps. The values adjust `rounds` to give the same total
    of steps, and stretch the learning-rate schedule over the baseline's rounds.
    """
    settings = Settings()
    rounds = baseline.rounds
    if job.steps and baseline.steps and "steps" in find_unused_lr_and_step_settings(baseline.cfg):
        # A file has fixed the rounds, and those of a baseline may have fewer local steps.
        rounds = ceil(job.steps * baseline.rounds / baseline.steps)
        settings = {"rounds": rounds} if rounds != baseline.rounds else {}
    if rounds == job.rounds:
        return settings
    schedule = rescale_lr_schedule(job, baseline, rounds)
    shift = OmegaConf.select(baseline.cfg, "rate.shift", throw_on_resolution_failure=False)
    if not settings and schedule == {"rate.shift": shift}:
        # An override without effect would repeat the baseline of another job.
        return {}
    return settings | schedule


def rescale_lr_schedule(job: TrainingSetup, baseline: TrainingSetup, rounds: int) -> Settings:
    """Return the config values that stretch a job's schedule over `rounds` of its baseline."""
    with temporary_default_client_count(job.cfg):
        return dict(_iter_rescaled_settings(job, baseline.cfg, rounds / job.rounds))


def _iter_rescaled_settings(
    job: TrainingSetup, baseline: DictConfig, rounds_ratio: float
) -> Iterator[Any]:
    """Yield the (config key, value) pairs that stretch a job's lr schedule for its baseline job.

    The baseline has `rounds_ratio` times as many rounds as the job. Nothing is yielded unless both
    use the same built-in schedule.
    """
    rate = job.cfg.get("rate")
    target = OmegaConf.select(baseline, "rate._target_")
    if rate is None or rate._target_ != target or not target.startswith("fedlocal."):
        return
    if target.endswith(".ExponentialRate"):
        yield "rate.factor", rate.factor ** (1 / rounds_ratio)
    if "shift" in rate and OmegaConf.is_interpolation(rate, "shift"):
        fitted = deepcopy(job.cfg)
        fit_default_horizon(fitted, job.period.steps_in)
        yield "rate.shift", fitted.rate.shift
    unresolved: Any = OmegaConf.to_container(rate)
    # A reference to `rounds` follows the baseline's rounds.
    if "at" in unresolved and "${rounds}" not in str(unresolved["at"]):
        yield "rate.at", [ceil(_convert_to_mean_rounds(job, one) * rounds_ratio) for one in rate.at]
    for key in ("rounds", "rate.rounds"):
        value = OmegaConf.select(rate, key)
        if value is not None and "${rounds}" not in str(unresolved):
            yield f"rate.{key}", ceil(_convert_to_mean_rounds(job, value) * rounds_ratio)


def _convert_to_mean_rounds(job: TrainingSetup, rounds: int) -> float:
    """Return how many rounds of the job's mean length have the steps of its first `rounds`."""
    steps = job.period.steps_in(rounds)
    return steps * job.rounds / job.steps if steps and job.steps else rounds
