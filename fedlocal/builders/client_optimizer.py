"""`inner=`: replace the client optimizer of a strategy.

`sgd`, `adam` and `adamw` are the targets of the options with these names. Each returns an
optimizer's class with the option's settings. The learning rate, the weight decay and the treatment
of the optimizer state between rounds remain those of the strategy. A setting of None takes the
strategy's value if it has one, and otherwise PyTorch's default.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import fields, replace
from functools import partial
from typing import Any, NoReturn

import torch
from omegaconf import DictConfig

from fedlocal.settings.targets import instantiate_group, instantiate_optional, locate_target
from fedlocal.slots import Guarantee, InnerOptimiser
from fedlocal.slots.correction import decay_of
from fedlocal.slots.inner import SGD, Adam, AdamW, Buffers, Momentum, WeightedIterate
from fedlocal.slots.inner import sgd as plain_or_momentum
from fedlocal.slots.inner.adamw import DecayedParameters, LayeredAdamW, restrict_weight_decay
from fedlocal.slots.inner.base import Buffered
from fedlocal.slots.inner.wrappers import Desynced
from fedlocal.slots.mixing.server_steps import GradientStep, PooledGradientStep
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.user_code import read_signature

OptimizerFactory = partial[Buffered]

# Strategies defined by SGD steps, although none of their components requires `LINEAR_STEPS`.
# A requirement would refuse programs that combine these components with other optimizers.
DEFINED_BY_SGD = {
    "strategies.anytime_minibatch": "its server reads the clients' updates as sums of gradients",
    "strategies.demo": "its clients send the momentum of their gradients",
    "strategies.mime": "its local steps apply the server's optimizer",
    "strategies.minibatch_sgd": (
        "the mean of the clients' Adam steps is not an Adam step along the mean gradient, which"
        " strategy=adamw and strategy=pooled take"
    ),
    "strategies.qffl": "its server takes 1 / lr as the Lipschitz constant of the gradients",
    "strategies.qg_dsgdm": "its quasi-global momentum is the clients' optimizer",
    "strategies.sign_sgd": "its clients vote with the signs of their gradients",
}


def sgd(momentum: float | None = None, nesterov: bool | None = None) -> OptimizerFactory:
    """Return a factory of SGD, for `inner=sgd`."""
    return _bind_settings(plain_or_momentum, momentum=momentum, nesterov=nesterov)


def adam(betas: tuple[float, float] | None = None, eps: float | None = None) -> OptimizerFactory:
    """Return a factory of Adam, for `inner=adam`."""
    return _bind_settings(Adam, betas=_parse_betas(betas), eps=eps)


def adamw(
    betas: tuple[float, float] | None = None,
    eps: float | None = None,
    decayed: DecayedParameters | None = None,
) -> OptimizerFactory:
    """Return a factory of AdamW, for `inner=adamw`."""
    return _bind_settings(_build_adamw, betas=_parse_betas(betas), eps=eps, decayed=decayed)


def _build_adamw(*arguments: Any, decayed: DecayedParameters = "all", **settings: Any) -> AdamW:
    """Build AdamW with weight decay on the `decayed` parameters."""
    return restrict_weight_decay(AdamW(*arguments, **settings), decayed)


def _bind_settings(constructor: Callable[..., Buffered], **settings: object) -> OptimizerFactory:
    """Bind the settings that are not None to an optimizer's constructor."""
    return partial(
        constructor, **{key: value for key, value in settings.items() if value is not None}
    )


def _parse_betas(betas: tuple[float, float] | None) -> tuple[float, ...] | None:
    """Return Adam's betas as a tuple, or None for None; raise ValueError unless there are two."""
    if betas is not None and len(betas) != 2:
        raise ValueError(f"betas must be two numbers, got {betas}; for example [0.9,0.999]")
    return betas and tuple(betas)


def is_sgd_or_adam_configured(cfg: DictConfig) -> bool:
    """Return whether the config sets the client optimizer `inner` to `sgd`, `adam` or `adamw`."""
    return cfg.get("inner") is not None and cfg.inner._target_.startswith(f"{__name__}.")


def apply_client_optimizer(
    cfg: DictConfig, strategy: Strategy, make_strategy: Callable[..., Strategy]
) -> Strategy:
    """Return the strategy with the client optimizer that `cfg.inner` chooses, if it chooses one.

    `make_strategy` builds the strategy again with other arguments, such as SGD's momentum.

    Raises:
        ValueError: The strategy needs its own optimizer, or a setting would have no effect.
    """
    if cfg.get("inner") is None:
        return strategy
    choice = instantiate_optional(cfg, "inner") if is_sgd_or_adam_configured(cfg) else None
    is_sgd = choice is not None and choice.func is plain_or_momentum
    target = cfg.strategy._target_
    is_pooled = (target, cfg.strategy.get("weights")) == ("strategies.minibatch_sgd", "examples")
    if is_pooled or target == "strategies.local_only":
        if choice is not None and is_sgd:
            return make_strategy(**choice.keywords)
        original: Any = strategy.inner
        _reject_sgd_momentum(cfg, original)
        inner: Any = (choice or AdamW)(original.lr, "keep", weight_decay=original.weight_decay)
        if choice is None:
            inner = _build_adamw_replacement(cfg, inner)
        if isinstance(inner, AdamW):
            # A configuration has lists, and a component must be hashable.
            inner = replace(inner, betas=_parse_betas(inner.betas))
        # Centralized training applies any optimizer but SGD on the server, to the mean gradient.
        mixing = PooledGradientStep(replace(inner, lr=1.0)) if is_pooled else strategy.mixing
        return replace(strategy, inner=inner, mixing=mixing)
    if choice is None:
        return _replace_optimizer(strategy, _build_adamw_replacement(cfg, strategy.inner))
    if not isinstance(unwrap_optimizer(strategy.inner), SGD):
        return _replace_optimizer(strategy, _convert_adam(cfg, strategy.inner, choice))
    if not is_sgd:
        return _replace_sgd_with_adam(cfg, strategy, choice, make_strategy)
    for key in choice.keywords:
        raise ValueError(
            f"{target} has its own SGD; set strategy.{_name_key(key, cfg.strategy)} for it"
        )
    return strategy


def unwrap_optimizer(inner: InnerOptimiser) -> InnerOptimiser:
    """Return the client optimizer inside an averaging wrapper, or `inner` if it is no wrapper.

    The wrappers average the iterates (`WeightedIterate`) or the optimizer state (`Desynced`).
    """
    return inner.inner if isinstance(inner, WeightedIterate | Desynced) else inner


def _replace_optimizer(strategy: Strategy, optimizer: Any) -> Strategy:
    """Return the strategy with `optimizer` as its client optimizer.

    A wrapper that averages iterates or optimizer state is kept around the new optimizer. If the
    server takes an optimizer step on the clients' mean gradient, its optimizer is replaced too.
    """
    original = strategy.inner
    inner = (
        optimizer if unwrap_optimizer(original) is original else replace(original, inner=optimizer)
    )
    if not isinstance(strategy.mixing, GradientStep):
        return replace(strategy, inner=inner)
    return replace(strategy, inner=inner, mixing=GradientStep(replace(optimizer, lr=1.0)))


def _build_adamw_replacement(cfg: DictConfig, original: InnerOptimiser) -> InnerOptimiser:
    """Build the optimizer of `cfg.inner`, Muon or a user's class, to replace a strategy's AdamW.

    Hyperparameters that `cfg.inner` does not set are copied from `original`, the replaced AdamW.

    Raises:
        ValueError: `original` is not AdamW, or `cfg.inner` names a `torch.optim` optimizer.
    """
    target = locate_target("inner", cfg.inner._target_)
    if isinstance(target, type) and issubclass(target, torch.optim.Optimizer):
        raise ValueError(
            f"inner._target_={cfg.inner._target_} is an optimizer of torch, which built-in methods"
            " cannot run; use inner=sgd, adam or adamw, or create it in the train hook of a"
            " fedlocal.Method"
        )
    if type(original) not in (AdamW, LayeredAdamW):
        raise ValueError(
            f"this option of inner= replaces AdamW, but the local optimizer of"
            f" {cfg.strategy._target_} is {type(original).__name__}; use inner=sgd, adam or"
            " adamw, or strategy=diloco or adamw"
        )
    make = instantiate_group("inner", cfg.inner, _convert_="all", _partial_=True)
    inherited = _get_hyperparameters(original)
    return make(**{key: value for key, value in inherited.items() if key not in cfg.inner})


def _convert_adam(cfg: DictConfig, wrapped: InnerOptimiser, choice: OptimizerFactory) -> Buffered:
    """Build the SGD, Adam or AdamW that the user chose in place of a strategy's Adam or AdamW.

    Its betas and eps carry over where they apply, unless the choice has its own.

    Raises:
        ValueError: The strategy depends on its own optimizer, or a setting is given twice.
    """
    original: Any = unwrap_optimizer(wrapped)
    if type(original) not in (Adam, AdamW, LayeredAdamW):
        _refuse(cfg, f"its optimizer {type(original).__name__} is part of the method")
    for key in (key for key in ("betas", "eps") if key in choice.keywords and key in cfg.strategy):
        raise ValueError(f"inner.{key} would hide strategy.{key}; set strategy.{key} instead")
    if choice.func is _build_adamw and type(original) is not Adam:
        if "decayed" not in choice.keywords:
            return replace(original, **choice.keywords)
        return _build_adamw(**_get_hyperparameters(original) | choice.keywords)
    if type(original) is LayeredAdamW and original.decayed != "all":
        _refuse(cfg, f"only AdamW supports decayed={original.decayed}", "strategy.decayed=all")
    if "optimiser" in cfg.strategy:
        _refuse(cfg, "strategy.optimizer has chosen AdamW", "its default")
    shared = {"lr": original.lr, "buffers": original.buffers, "weight_decay": original.weight_decay}
    if choice.func is not plain_or_momentum:
        return choice(**shared, **{"betas": original.betas, "eps": original.eps} | choice.keywords)
    if isinstance(wrapped, Desynced):
        _refuse(cfg, "it averages Adam's two moments")
    return choice(**shared)


def _replace_sgd_with_adam(
    cfg: DictConfig,
    strategy: Strategy,
    choice: OptimizerFactory,
    make_strategy: Callable[..., Strategy],
) -> Strategy:
    """Return the strategy with Adam or AdamW in place of SGD, also for its personalized models.

    Raises:
        ValueError: The strategy needs SGD, or has a setting that only SGD can apply.
    """
    reason = DEFINED_BY_SGD.get(cfg.strategy._target_)
    if any(Guarantee.LINEAR_STEPS in part.requires for _, part in strategy.components()):
        reason = "it computes with the clients' updates as known multiples of their gradients"
    if reason:
        _refuse(cfg, f"it needs SGD, because {reason}", "for example strategy=fedavg")
    original: Any = unwrap_optimizer(strategy.inner)
    _reject_sgd_momentum(cfg, original)
    if type(original) is not SGD:
        _refuse(cfg, f"its optimizer {type(original).__name__} is part of the method")
    companion = strategy.companion
    has_decay = decay_of(strategy.correction) or getattr(companion, "weight_decay", 0.0)
    if choice.func is _build_adamw and has_decay:
        reason = "it adds strategy.weight_decay to the gradients, so the decay cannot be decoupled"
        _refuse(cfg, reason, "inner=adam")
    buffers = _infer_optimizer_state_policy(cfg, original, make_strategy)
    if companion is not None and type(personal_sgd := getattr(companion, "inner", None)) is SGD:
        personal = choice(1.0, "reset", weight_decay=personal_sgd.weight_decay)
        strategy = replace(strategy, companion=replace(companion, inner=personal))
    optimizer = choice(original.lr, buffers, weight_decay=original.weight_decay)
    return _replace_optimizer(strategy, optimizer)


def _reject_sgd_momentum(cfg: DictConfig, optimizer: InnerOptimiser) -> None:
    """Raise ValueError for SGD with momentum, which another optimizer would silently drop."""
    if isinstance(optimizer, Momentum):
        key = f"strategy.{_name_key('momentum', cfg.strategy)}"
        _refuse(cfg, f"{key}={optimizer.momentum} applies only to SGD", f"{key}=0 and inner.betas")


def _infer_optimizer_state_policy(
    cfg: DictConfig, optimizer: SGD, make_strategy: Callable[..., Strategy]
) -> Buffers:
    """Return whether a strategy keeps, resets or averages optimizer state between rounds.

    The optimizer that replaces the strategy's plain SGD, `optimizer`, must follow this policy.
    Plain SGD has no state, so `make_strategy` rebuilds the strategy with momentum to find out. A
    strategy without a policy gets "reset".

    Raises:
        ValueError: The strategy resets the state on a schedule that only SGD supports.
    """
    parameters = read_signature(make_strategy).parameters
    if optimizer.buffers != "keep":
        return optimizer.buffers
    with_momentum: InnerOptimiser = optimizer
    if (key := _name_key("momentum", parameters)) in parameters:
        # The strategy may refuse any momentum.
        with suppress(ValueError):
            with_momentum = unwrap_optimizer(make_strategy(**{key: 0.5}).inner)
    if type(with_momentum) is Momentum:
        return with_momentum.buffers
    if type(with_momentum) is not SGD:
        reason = "it restarts the optimizer state on a schedule that only SGD supports"
        _refuse(cfg, reason, "strategy.buffers=keep")
    return optimizer.buffers if "buffers" in parameters else "reset"


def _get_hyperparameters(optimizer: InnerOptimiser) -> dict[str, Any]:
    """Return the hyperparameters of an optimizer by name."""
    return {one.name: getattr(optimizer, one.name) for one in fields(optimizer) if one.repr}


def _name_key(key: str, strategy_keys: Any) -> str:
    """Return a strategy's name for a setting of its clients' SGD, such as `local_momentum`."""
    return f"local_{key}" if f"local_{key}" in strategy_keys else key


def _refuse(cfg: DictConfig, reason: str, alternative: str = "") -> NoReturn:
    """Raise the ValueError for an optimizer that the strategy does not support."""
    raise ValueError(
        f"inner={cfg.inner._target_.rpartition('.')[2]} does not work with {cfg.strategy._target_}:"
        f" {reason}; leave inner= out{f', or use {alternative}' if alternative else ''}"
    )
