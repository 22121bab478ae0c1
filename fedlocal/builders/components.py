"""Build the strategy or `Method` of a configuration, its personalized models and its loss."""

import re
from annotationlib import Format
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from inspect import Parameter
from typing import Any, cast, get_args, get_type_hints

from omegaconf import DictConfig, OmegaConf

from fedlocal.builders.client_optimizer import (
    apply_client_optimizer,
    is_sgd_or_adam_configured,
    unwrap_optimizer,
)
from fedlocal.builders.links import build_compressors
from fedlocal.builders.model import import_custom_forward
from fedlocal.builders.run_length import (
    build_lr_schedule,
    fill_stop_at_steps,
    fit_run_length,
    spread_decay_over_steps,
)
from fedlocal.data.dataset import NO_TOKEN, Dataset
from fedlocal.data.lazy.inputs import CollatedInputs
from fedlocal.methods.method import Method
from fedlocal.methods.protocol import RunProtocol
from fedlocal.objective import Loss
from fedlocal.objective.criteria import BinaryCrossEntropy, CrossEntropy
from fedlocal.objective.loss_context import drop_context_argument
from fedlocal.objective.losses import loss_for
from fedlocal.settings.known_keys import BY_STEPS_KEY, is_builtin_target
from fedlocal.settings.overrides import flatten_unresolved, omit_keys
from fedlocal.settings.targets import (
    build_callable,
    instantiate_group,
    instantiate_optional,
    locate_target,
)
from fedlocal.settings.type_checks import SGD_KEYS, SHARED_METHOD_KEYS, is_method_class
from fedlocal.settings.user_defaults import find_written_default
from fedlocal.slots import Companion, Component, Period, Rate
from fedlocal.slots.compress import Identity
from fedlocal.slots.correction import Chain, WeightDecay, decay_of
from fedlocal.slots.inner import SGD, Adam, ConstantRate, Momentum, sgd
from fedlocal.slots.inner.base import Buffered
from fedlocal.slots.inner.lr_schedules import WarmupRate
from fedlocal.slots.mixing.regions import InRegions
from fedlocal.slots.period import ConstantPeriod, Epochs, period_of
from fedlocal.slots.period.adaptive import iter_nested_periods
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.run_warnings import get_logger, warn
from fedlocal.utils.user_code import read_signature

log = get_logger(__name__)

# Groups that change a strategy's slots, and have no argument of `simulate`.
_STRATEGY_ONLY_GROUPS = ("correction", "outer_rate", "companion")
# The value in conf/config.yaml.
_DEFAULT_H = 10


def build_configured_strategy(cfg: DictConfig) -> Strategy:
    """Build the federated algorithm that `cfg.strategy` names, with separately chosen parts.

    Other config groups choose the schedules of local steps and learning rates, the client
    optimizer, a gradient correction and the compressors. They cannot replace a component that the
    algorithm's definition fixes.
    """

    def bind_strategy(schedules: dict[str, Component]) -> Callable[..., Strategy]:
        make = instantiate_group("strategy", cfg.strategy, _convert_="all", _partial_=True)
        return partial(make, **schedules)

    schedules = _build_schedules(cfg)
    strategy = (make_strategy := bind_strategy(schedules))()
    _check_strategy(cfg, strategy, schedules.get("period"))
    fill_stop_at_steps(cfg, strategy.period)
    before = flatten_unresolved(cfg)
    if not strategy.rounds:
        fit_run_length(cfg, strategy.period)
    *_, period = iter_nested_periods(strategy.period)
    if flatten_unresolved(cfg) != before or OmegaConf.select(cfg, BY_STEPS_KEY):
        # The schedules, and a setting of the strategy, may refer to the fitted length.
        schedules = _build_schedules(cfg)
        if OmegaConf.select(cfg, BY_STEPS_KEY):
            schedules["lr"] = spread_decay_over_steps(schedules["lr"], period)
        strategy = (make_strategy := bind_strategy(schedules))()
    rate = schedules.get("lr")
    total_steps = period.steps_in(strategy.rounds or cfg.rounds)
    if isinstance(rate, WarmupRate) and total_steps is not None and total_steps < rate.steps:
        key = "rate.warmup_steps" if cfg.rate.get("warmup_steps") else "rate.steps"
        log.warning(
            "the learning rate warm-up of %s=%s is longer than the run, which has %s local steps;"
            " lower %s", key, rate.steps, total_steps, key,
        )  # fmt: skip
    parts = build_compressors(cfg, strategy)
    strategy = apply_client_optimizer(cfg, strategy, make_strategy)
    if (chosen := instantiate_optional(cfg, "correction")) is not None:
        original = strategy.correction
        if original.reads_all_data or original.needs_gradient_exchange:
            # Gradients over all data are those of the loss, so the part that reads them is first.
            parts["correction"] = Chain(original, chosen)
        else:
            # Weight decay is part of the loss.
            own = Chain(original).parts
            decay = [part for part in own[:1] if isinstance(part, WeightDecay)]
            parts["correction"] = Chain(*decay, chosen, *own[len(decay) :])
    return replace(strategy, **parts)


def _check_strategy(cfg: DictConfig, strategy: Any, period: Component | None) -> None:
    """Refuse a result that is no strategy, or that ignores the chosen `period`."""
    target = cfg.strategy._target_
    if not isinstance(strategy, Strategy):
        raise ValueError(
            f"strategy._target_={target} returned {strategy!r}; it must return a"
            " fedlocal.slots.Strategy"
        )
    if period is not None and strategy.rounds is not None:
        raise ValueError(
            f"{target} ends after {strategy.rounds} round by definition, so there is no period to"
            " choose; its local steps are strategy.period"
        )
    if period is not None and all(
        one is not period for one in iter_nested_periods(strategy.period)
    ):
        raise ValueError(
            f"{target} has {strategy.period}, which takes precedence over period={period}; leave"
            " one of the two out"
        )
    if "region_latency_seconds" in cfg.clock and not isinstance(strategy.mixing, InRegions):
        log.warning(
            "this method has no regions, so its simulated time does not include the links between"
            " regions of clock=regions; for a fair comparison raise clock.latency_seconds, or lower"
            " clock.bandwidth_bytes"
        )


def _build_schedules(cfg: DictConfig) -> dict[str, Component]:
    """Build the configured schedules of local steps per round and of the learning rates.

    Returns:
        Keyword arguments for the strategy's function: those of `period`, `lr` and `outer_lr` (the
        server's learning rate) for which the user chose a schedule.

    Raises:
        ValueError: The strategy does not take a chosen schedule, or its period is set twice.
    """
    target = locate_target("strategy", cfg.strategy._target_)
    hints = get_type_hints(target, format=Format.FORWARDREF)
    schedules: dict[str, Component] = {}
    for group, setting, kind in (("period", "period", Period), ("rate", "lr", Rate)):
        if cfg.get(group) is None:
            continue
        if kind not in get_args(hints.get(setting)):
            raise ValueError(
                f"the {group} of {cfg.strategy._target_} cannot be chosen: its {setting} is part"
                f" of the method. Leave {group}= out, or use a strategy that does not fix it, for"
                " example strategy=local_sgd"
            )
        if not OmegaConf.is_interpolation(cfg.strategy, setting) and setting == "period":
            raise ValueError(
                f"strategy.period={cfg.strategy.period} would do nothing, because period= takes"
                " precedence; leave one of the two out"
            )
        if group == "rate":
            schedules[setting] = build_lr_schedule(cfg)
        else:
            schedules[setting] = instantiate_group(group, cfg[group], _convert_="all")
    if cfg.get("outer_rate") is not None:
        if Rate not in get_args(hints.get("outer_lr")):
            raise ValueError(
                f"outer_rate= is a schedule of strategy.outer_lr, which {cfg.strategy._target_}"
                " does not take; leave outer_rate= out, or use strategy=diloco"
            )
        schedules["outer_lr"] = instantiate_group("outer_rate", cfg.outer_rate, _convert_="all")
    return schedules


def build_user_method(cfg: DictConfig) -> tuple[Method, RunProtocol] | None:
    """Instantiate the user's `fedlocal.Method` subclass that `cfg.strategy._target_` names.

    Returns:
        The method, and the training settings that the run applies for it, such as the client
        optimizer and upload compression. None if the `_target_` is not a `Method` class.

    Raises:
        ValueError: A setting is invalid.
    """
    if not is_method_class(locate_target("strategy", cfg.strategy._target_)):
        return None
    period = instantiate_optional(cfg, "period")
    argument = {ConstantPeriod: "period", Epochs: "epochs"}.get(type(period))
    length = {argument: getattr(period, argument)} if argument else {}
    try:
        method, settings = _construct_method(cfg.strategy, length)
    except TypeError as error:
        raise ValueError(
            f"strategy={cfg.strategy._target_} cannot be instantiated: {error}; give an argument as"
            " strategy.NAME=VALUE"
        ) from error
    is_h_stated = cfg.H not in (_DEFAULT_H, find_written_default(type(method), "period"))
    if period is None and getattr(method, "epochs", None) and is_h_stated:
        warn(
            f"H={cfg.H} does not set the length of a round: {type(method).__name__} has"
            f" epochs={method.epochs}; add strategy.epochs=null to take H steps",
            stacklevel=2,
        )
    refused = {group: cfg.get(group) is not None for group in _STRATEGY_ONLY_GROUPS} | {
        "inner": cfg.get("inner") is not None and not is_sgd_or_adam_configured(cfg),
        "downlink": instantiate_group("downlink", cfg.downlink) != Identity(),
        "period": period is not None and not length,
        "runtime.secure_aggregation": cfg.runtime.get("secure_aggregation"),
    }
    fill_stop_at_steps(cfg, own_period := period_of(method.period, method.epochs))
    fit_run_length(cfg, own_period)
    rate = build_lr_schedule(cfg)
    return method, RunProtocol(
        inner=_build_optimizer(cfg, {key: settings[key] for key in SGD_KEYS if key in settings}),
        rate=None if type(rate) is ConstantRate and rate.lr == method.lr else rate,
        period=period if type(period) is Epochs and period.max_epochs is not None else None,
        weights=settings.get("weights", "examples"),
        uplink=instantiate_group("uplink", cfg.uplink),
        taken={
            key: cfg.strategy[key] for key in {*SHARED_METHOD_KEYS} & {*cfg.strategy} - {*settings}
        },
        refused=tuple(key for key, is_given in refused.items() if is_given),
    )


def check_method_takes_lr_and_period(cfg: DictConfig) -> None:
    """Raise ValueError if the configured `Method` subclass does not accept `lr` and `period`.

    The command line always passes both: the learning rate, and the local steps per round (`H`).
    """
    is_given = cfg.get("strategy") is not None and "_target_" in cfg.strategy
    if not is_given or not is_method_class(cls := locate_target("strategy", cfg.strategy._target_)):
        return
    parameters = read_signature(cls).parameters
    takes_any = any(one.kind == Parameter.VAR_KEYWORD for one in parameters.values())
    if not takes_any and not {"lr", "period"} <= parameters.keys():
        raise ValueError(
            f"{cls.__name__}.__init__ must take lr and period, which the command passes; add"
            " **settings, and call super().__init__(**settings)"
        )


def _construct_method(group: DictConfig, length: dict[str, Any]) -> tuple[Method, dict[str, Any]]:
    """Return the user's `Method` for a `length` of rounds, and the settings that it has rejected.

    The run applies these, such as `momentum`. Only a call shows which of them a constructor with
    `**settings` accepts.
    """
    rejected = dict[str, Any]()
    while True:
        settings = omit_keys(group, rejected)
        create = instantiate_group("strategy", settings, _convert_="all", _partial_=True)
        try:
            return create(**length), rejected
        except TypeError as error:
            match = re.search(r"unexpected keyword argument '(\w+)'", str(error))
            if match is None or match[1] not in {*settings} & {*SHARED_METHOD_KEYS}:
                raise
            rejected[match[1]] = group[match[1]]


def _build_optimizer(cfg: DictConfig, settings: dict[str, Any]) -> Any:
    """Build the client optimizer of a user's `Method`: the one that `cfg.inner` chooses, or SGD.

    `settings` holds any `momentum`, `nesterov` and `weight_decay` given under `strategy`, which
    apply as they do for `fedavg`. The learning rate of the result is a placeholder of 1.

    Raises:
        ValueError: A setting is given in both places, or momentum is given for another optimizer.
    """
    choice = instantiate_optional(cfg, "inner") if is_sgd_or_adam_configured(cfg) else None
    if choice is None or choice.func is sgd:
        sgd_settings = choice.keywords if choice else {}
        for key in (key for key in sgd_settings if settings.get(key)):
            raise ValueError(f"inner.{key} would hide strategy.{key}; give only one of them")
        return sgd(1.0, "reset", **settings | sgd_settings)
    if isinstance(plain := sgd(1.0, "reset", **settings), Momentum):
        raise ValueError(
            f"strategy.momentum={plain.momentum} applies only to SGD; leave inner= out, or use"
            " strategy.momentum=0 and inner.betas"
        )
    return choice(1.0, "reset", weight_decay=plain.decay_of_loss)


def build_personalized_model_trainer(cfg: DictConfig, strategy: Strategy) -> Companion | None:
    """Build the companion: the component that trains a personalized model for each client.

    `cfg.companion._target_` may return a companion, or a whole strategy whose companion is then
    used. The personalized models inherit the client optimizer settings of `strategy`, unless
    `cfg.companion` sets them. Returns None if no companion is configured.

    Raises:
        ValueError: The `_target_` returns neither a companion nor a strategy that has one.
    """
    if (group := cfg.get("companion")) is None:
        return None
    inner = unwrap_optimizer(strategy.inner)
    inherited = {}
    # In a user-defined option, null keeps the meaning that the user gave it.
    if is_builtin_target(group._target_):
        settings = {
            "momentum": getattr(inner, "momentum", 0.0),
            "nesterov": getattr(inner, "nesterov", False),
            "weight_decay": inner.decay_of_loss + decay_of(strategy.correction),
        }
        inherited = {
            key: one for key, one in settings.items() if key in group and group[key] is None
        }
    built = instantiate_group("companion", group, _convert_="all", **inherited)
    companion = built.companion if isinstance(built, Strategy) else built
    if built is not None and not isinstance(companion, Companion):
        raise ValueError(
            f"companion._target_={group._target_} returned {built!r}; it must return a"
            " fedlocal.slots.Companion, or a strategy that has a companion"
        )
    if companion is None or "momentum" not in inherited or isinstance(inner, SGD):
        return companion
    optimizer = replace(inner, lr=1.0, buffers="reset") if isinstance(inner, Buffered) else inner
    if isinstance(inner, Adam) or (
        is_sgd_or_adam_configured(cfg) and "weight_decay" not in inherited
    ):
        # The component has already put its weight decay into its optimizer or its gradient.
        optimizer = replace(optimizer, weight_decay=cast(Any, companion).inner.weight_decay)
    return replace(companion, inner=optimizer)


def has_explicit_loss(cfg: DictConfig) -> bool:
    """Return whether `cfg.loss` names a specific loss, rather than the automatic choice."""
    return cfg.get("loss") is not None and locate_target("loss", cfg.loss._target_) is not loss_for


def build_loss(cfg: DictConfig, dataset: Dataset) -> Loss | None:
    """Build the loss that `cfg.loss` names, or else the default loss for the dataset's targets.

    Returns:
        A callable (output, target). None if no loss is named and the targets are known only once a
        batch has been built; the loss is then chosen after a first forward pass of the model.

    Raises:
        ValueError: The named loss does not take output and target, or does not fit the data.
    """
    if not has_explicit_loss(cfg):
        if isinstance(dataset.x_train, CollatedInputs) or import_custom_forward(cfg):
            return None
        sets = (y for y in (dataset.y_train, dataset.y_test, dataset.y_val) if y is not None)
        if dataset.has_token_targets and any(y.amin() == NO_TOKEN for y in sets):
            return CrossEntropy(ignore_index=NO_TOKEN, class_dim=-1)
        return loss_for(dataset.num_classes is not None)
    loss = build_callable("loss", cfg.loss)
    try:
        read_signature(drop_context_argument(loss)).bind(None, None)
    except TypeError as error:
        raise ValueError(
            f"loss._target_={cfg.loss._target_} must be a function (output, target) -> mean over"
            " the batch, or a class of such functions; calling it with two arguments fails:"
            f" {error}"
        ) from error
    if isinstance(loss, BinaryCrossEntropy) and (dataset.num_classes or 2) != 2:
        raise ValueError(
            f"loss=bce is for two classes or for targets in [0, 1], and dataset {dataset.name} has"
            f" {dataset.num_classes} classes; use loss=cross_entropy"
        )
    balanced = isinstance(loss, CrossEntropy) and loss.class_weights == "balanced"
    if balanced and dataset.here is not None:
        raise ValueError(
            "loss.class_weights=balanced needs all labels in one place, but the labels of dataset"
            f" {dataset.name} stay on the clients' machines; give the weights as a list"
        )
    return loss


def nothing(**settings: object) -> None:
    """Ignore all keyword arguments and return None, which turns an optional component off.

    This is the Hydra `_target_` of options named `none`. It accepts any setting, so that a sweep
    can apply the same overrides to `none` as to the other options of the group.
    """
