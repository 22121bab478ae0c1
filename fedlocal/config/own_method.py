"""Construct the `fedlocal.Method` of a configuration, and refuse the groups that cannot apply."""

import warnings
from inspect import Parameter, signature
from typing import Any

from omegaconf import DictConfig

from fedlocal.api.method_checks import refuse_setting
from fedlocal.config.errors import instantiate_group
from fedlocal.config.target_lookup import locate
from fedlocal.methods.method import Method
from fedlocal.slots.compress import Identity
from fedlocal.slots.period import ConstantPeriod, Epochs

# Groups that change a strategy's slots, and have no argument of `simulate`.
_OF_SLOTS = ("inner", "correction", "rate", "outer_rate", "companion")
# The arguments that the command passes, with their keys and defaults in conf/config.yaml.
_DEFAULTS = {"lr": ("lr", 0.1), "period": ("H", 10)}


def check_constructor(cfg: DictConfig) -> None:
    """Raise ValueError for a method whose constructor cannot take `lr` and `H` from the command."""
    is_given = cfg.get("strategy") is not None and "_target_" in cfg.strategy
    if not is_given or not _is_method_class(kind := _locate_strategy(cfg)):
        return
    parameters = signature(kind).parameters
    takes_any = any(one.kind == Parameter.VAR_KEYWORD for one in parameters.values())
    if not takes_any and not {"lr", "period"} <= parameters.keys():
        raise ValueError(
            f"{kind.__name__}.__init__ must take lr and period, which the command passes; add"
            " **settings, and call super().__init__(**settings)"
        )


def build_own_method(cfg: DictConfig) -> Method | None:
    """Return the configuration's method if its `_target_` is a `Method` class, else None.

    Raises:
        ValueError: A group is chosen that cannot apply to such a method.
    """
    if not _is_method_class(_locate_strategy(cfg)):
        return None
    create = instantiate_group("strategy", cfg.strategy, _convert_="all", _partial_=True)
    period = instantiate_group("period", cfg.get("period"), _convert_="all")
    length = _convert_period(period)
    try:
        method = create(**length)
    except TypeError as error:
        raise ValueError(
            f"strategy={cfg.strategy._target_} cannot be instantiated: {error}; give an argument as"
            " strategy.NAME=VALUE"
        ) from error
    _warn_of_defaults(method)
    if period is None and getattr(method, "epochs", None) and cfg.H != _DEFAULTS["period"][1]:
        warnings.warn(
            f"H={cfg.H} does not set the length of a round: {type(method).__name__} has"
            f" epochs={method.epochs}; add strategy.epochs=null to take H steps",
            stacklevel=2,
        )
    given = [group for group in _OF_SLOTS if cfg.get(group) is not None]
    given += [k for k in ("uplink", "downlink") if instantiate_group(k, cfg[k]) != Identity()]
    given += ["period"] * (period is not None and not length)
    given += ["runtime.secure_aggregation"] * bool(cfg.runtime.get("secure_aggregation"))
    if given:
        raise refuse_setting(method, given[0])
    return method


def _warn_of_defaults(method: Method) -> None:
    """Warn if a default of the command has replaced one that the user's class has chosen."""
    kind = type(method)
    for name, (key, of_command) in _DEFAULTS.items():
        own = getattr(signature(kind).parameters.get(name), "default", Parameter.empty)
        is_chosen = own not in (Parameter.empty, getattr(Method, name), of_command)
        if is_chosen and getattr(method, name, None) == of_command:
            warnings.warn(
                f"{kind.__name__} has the default {name}={own}, but the command passes"
                f" {key}={of_command}; give {key}={own} to use the former",
                stacklevel=2,
            )


def _locate_strategy(cfg: DictConfig) -> Any:
    return locate("strategy", cfg.strategy._target_)


def _is_method_class(target: Any) -> bool:
    return isinstance(target, type) and issubclass(target, Method)


def _convert_period(period: Any) -> dict[str, Any]:
    """Return the method's argument for a fixed number of steps or epochs; {} for a schedule."""
    if type(period) is ConstantPeriod:
        return {"period": period.period}
    is_fixed = type(period) is Epochs and period.max_epochs is None
    return {"epochs": period.epochs} if is_fixed else {}
