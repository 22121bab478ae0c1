"""Construct the `fedlocal.Method` of a configuration, and the protocol that it follows."""

import re
from inspect import Parameter
from typing import Any

from omegaconf import DictConfig

from fedlocal.builders.client_optimizer import is_sgd_or_adam_configured
from fedlocal.builders.run_length import build_lr_schedule, fit_run_length
from fedlocal.methods.method import Method
from fedlocal.methods.protocol import RunProtocol
from fedlocal.settings.errors import instantiate_group, instantiate_optional
from fedlocal.settings.overrides import omit_keys
from fedlocal.settings.target_lookup import locate_target
from fedlocal.settings.type_checks import SGD_KEYS, SHARED_METHOD_KEYS, is_method_class
from fedlocal.slots.compress import Identity
from fedlocal.slots.inner import ConstantRate, Momentum, sgd
from fedlocal.slots.period import ConstantPeriod, Epochs, period_of
from fedlocal.utils.run_warnings import warn
from fedlocal.utils.user_code import read_signature

# Groups that change a strategy's slots, and have no argument of `simulate`.
_STRATEGY_ONLY_GROUPS = ("correction", "outer_rate", "companion")
# The arguments that the command passes, with their keys and defaults in conf/config.yaml.
_DEFAULTS = {"lr": ("lr", 0.1), "period": ("H", 10)}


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
    _warn_of_overridden_defaults(method)
    if period is None and getattr(method, "epochs", None) and cfg.H != _DEFAULTS["period"][1]:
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
    fit_run_length(cfg, period_of(method.period, method.epochs))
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


def _warn_of_overridden_defaults(method: Method) -> None:
    """Warn if a command-line default has overridden a default in the method's constructor.

    This concerns the learning rate `lr` and the local steps per round, `H`.
    """
    cls = type(method)
    for name, (key, command_default) in _DEFAULTS.items():
        class_default = getattr(
            read_signature(cls).parameters.get(name), "default", Parameter.empty
        )
        is_chosen = class_default not in (Parameter.empty, getattr(Method, name), command_default)
        if is_chosen and getattr(method, name, None) == command_default:
            warn(
                f"{cls.__name__} has the default {name}={class_default}, but the command passes"
                f" {key}={command_default}; give {key}={class_default} to use the former",
                stacklevel=2,
            )
