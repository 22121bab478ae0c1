"""`inner=`: replace the client optimizer of a strategy.

`sgd`, `adam` and `adamw` are the targets of the options with these names. Each returns an
optimizer's class with the option's settings. The learning rate, the weight decay and the treatment
of the optimizer state between rounds remain those of the strategy.
"""

from collections.abc import Callable
from dataclasses import fields, replace
from functools import partial
from typing import Any

import torch
from omegaconf import DictConfig

from fedlocal.config.errors import instantiate_group
from fedlocal.config.target_lookup import locate_target
from fedlocal.slots import Companion, Guarantee, InnerOptimiser
from fedlocal.slots.correction import decay_of
from fedlocal.slots.inner import SGD, Adam, AdamW, Buffers, Momentum, WeightedIterate
from fedlocal.slots.inner import sgd as plain_or_momentum
from fedlocal.slots.inner.adamw import DecayedParameters, LayeredAdamW, restrict_weight_decay
from fedlocal.slots.inner.base import Buffered
from fedlocal.slots.inner.desynced import Desynced
from fedlocal.slots.mixing.gradient_step import GradientStep, PooledGradientStep
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.signatures import read_signature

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
_LINEAR_STEPS_REASON = "it computes with the clients' updates as known multiples of their gradients"


def sgd(momentum: float | None = None, nesterov: bool | None = None) -> OptimizerFactory:
    """Return a factory for SGD as the clients' optimizer; this is the config option `inner=sgd`.

    The strategy supplies the learning rate and weight decay. An argument of None is not passed on.
    """
    return _bind_settings(plain_or_momentum, momentum=momentum, nesterov=nesterov)


def adam(betas: tuple[float, float] | None = None, eps: float | None = None) -> OptimizerFactory:
    """Return a factory for Adam as the clients' optimizer, for the config option `inner=adam`.

    The strategy supplies the learning rate and weight decay. An argument of None takes the
    strategy's value if it has one, and otherwise PyTorch's default.
    """
    return _bind_settings(Adam, betas=_parse_betas(betas), eps=eps)


def adamw(
    betas: tuple[float, float] | None = None,
    eps: float | None = None,
    decayed: DecayedParameters | None = None,
) -> OptimizerFactory:
    """Return a factory for AdamW as the clients' optimizer, for the config option `inner=adamw`.

    The strategy supplies the learning rate and weight decay. An argument of None takes the
    strategy's value if it has one, and otherwise PyTorch's default.
    """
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

    Args:
        cfg: The configuration.
        strategy: The strategy with its own optimizer.
        make_strategy: Builds that strategy again with other arguments.

    Raises:
        ValueError: The strategy needs its own optimizer, or a setting would have no effect.
    """
    if cfg.get("inner") is None:
        return strategy
    if _is_baseline(cfg):
        return _apply_baseline_optimizer(cfg, strategy, make_strategy)
    if not is_sgd_or_adam_configured(cfg):
        return _replace_optimizer(strategy, _build_adamw_replacement(cfg, strategy.inner))
    choice: OptimizerFactory = instantiate_group("inner", cfg.inner, _convert_="all")
    original = unwrap_optimizer(strategy.inner)
    if isinstance(original, SGD):
        return _replace_sgd_with_adam(cfg, strategy, choice, make_strategy)
    return _replace_optimizer(
        strategy, _convert_adam_to_chosen_optimizer(cfg, strategy.inner, choice)
    )


def _is_baseline(cfg: DictConfig) -> bool:
    """Return whether the strategy is a baseline: `local_only`, or centralized (`pooled`)."""
    target = cfg.strategy._target_
    weights = cfg.strategy.get("weights")
    is_pooled = (target, weights) == ("strategies.minibatch_sgd", "examples")
    return is_pooled or target == "strategies.local_only"


def _apply_baseline_optimizer(
    cfg: DictConfig, strategy: Strategy, make_strategy: Callable[..., Strategy]
) -> Strategy:
    """Return a local-only or centralized baseline with the optimizer that `cfg.inner` chooses.

    The centralized baseline (`pooled`) applies any optimizer but SGD on the server, to the mean
    gradient. `make_strategy` builds `strategy` again with other arguments, such as SGD's momentum.
    """
    original: Any = strategy.inner
    choice: OptimizerFactory | None = (
        instantiate_group("inner", cfg.inner, _convert_="all")
        if is_sgd_or_adam_configured(cfg)
        else None
    )
    if choice is not None and choice.func is plain_or_momentum:
        return make_strategy(**choice.keywords)
    _reject_sgd_momentum(cfg, original)
    optimizer: Any = (choice or AdamW)(original.lr, "keep", weight_decay=original.weight_decay)
    if choice is None:
        optimizer = _build_adamw_replacement(cfg, optimizer)
    if isinstance(optimizer, AdamW):
        # A configuration has lists, and a component must be hashable.
        optimizer = replace(optimizer, betas=_parse_betas(optimizer.betas))
    if cfg.strategy._target_ == "strategies.local_only":
        return replace(strategy, inner=optimizer)
    return replace(strategy, inner=optimizer, mixing=PooledGradientStep(replace(optimizer, lr=1.0)))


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
    return make(
        **{
            key: value
            for key, value in _get_hyperparameters(original).items()
            if key not in cfg.inner
        }
    )


def _convert_adam_to_chosen_optimizer(
    cfg: DictConfig, original_optimizer: InnerOptimiser, make_optimizer: OptimizerFactory
) -> Buffered:
    """Build the SGD, Adam or AdamW that the user chose in place of a strategy's Adam or AdamW.

    Args:
        cfg: The run's configuration.
        original_optimizer: The strategy's client optimizer. Its learning rate, weight decay and
            treatment of state between rounds carry over, as do its betas and eps where they apply.
        make_optimizer: Factory of the new optimizer, whose own settings take precedence.

    Raises:
        ValueError: The strategy depends on its own optimizer, or a setting is given twice.
    """
    original: Any = unwrap_optimizer(original_optimizer)
    if type(original) not in (Adam, AdamW, LayeredAdamW):
        raise _build_incompatibility_error(
            cfg, f"its optimizer {type(original).__name__} is part of the method"
        )
    _reject_duplicate_hyperparameters(
        cfg, [key for key in ("betas", "eps") if key in make_optimizer.keywords]
    )
    if make_optimizer.func is _build_adamw and type(original) is not Adam:
        if "decayed" not in make_optimizer.keywords:
            return replace(original, **make_optimizer.keywords)
        return _build_adamw(**_get_hyperparameters(original) | make_optimizer.keywords)
    if type(original) is LayeredAdamW and original.decayed != "all":
        raise _build_incompatibility_error(
            cfg, f"only AdamW supports decayed={original.decayed}", "strategy.decayed=all"
        )
    if "optimiser" in cfg.strategy:
        raise _build_incompatibility_error(
            cfg, "strategy.optimizer has chosen AdamW", "its default"
        )
    shared = {"lr": original.lr, "buffers": original.buffers, "weight_decay": original.weight_decay}
    if make_optimizer.func is not plain_or_momentum:
        return make_optimizer(
            **shared, **{"betas": original.betas, "eps": original.eps} | make_optimizer.keywords
        )
    if isinstance(original_optimizer, Desynced):
        raise _build_incompatibility_error(cfg, "it averages Adam's two moments")
    return make_optimizer(**shared)


def _replace_sgd_with_adam(
    cfg: DictConfig,
    strategy: Strategy,
    make_optimizer: OptimizerFactory,
    make_strategy: Callable[..., Strategy],
) -> Strategy:
    """Return the strategy with Adam or AdamW in place of SGD, also for its personalized models.

    Args:
        cfg: The run's configuration.
        strategy: A strategy whose clients use SGD.
        make_optimizer: Factory of the optimizer that the user chose. Choosing SGD changes nothing.
        make_strategy: Builds the strategy again with other arguments.

    Raises:
        ValueError: The strategy needs SGD, or a setting cannot apply to the chosen optimizer.
    """
    if make_optimizer.func is plain_or_momentum:
        for key in make_optimizer.keywords:
            name = f"local_{key}" if f"local_{key}" in cfg.strategy else key
            raise ValueError(f"{cfg.strategy._target_} has its own SGD; set strategy.{name} for it")
        return strategy
    original: Any = unwrap_optimizer(strategy.inner)
    _check_allows_adam(cfg, strategy)
    companion = strategy.companion
    if make_optimizer.func is _build_adamw and (
        decay_of(strategy.correction) or _get_personalized_weight_decay(companion)
    ):
        reason = "it adds strategy.weight_decay to the gradients, so the decay cannot be decoupled"
        raise _build_incompatibility_error(cfg, reason, "inner=adam")
    optimizer = make_optimizer(
        original.lr,
        _infer_optimizer_state_policy(cfg, original, make_strategy),
        weight_decay=original.weight_decay,
    )
    if companion is not None and type(personal_sgd := getattr(companion, "inner", None)) is SGD:
        personal_optimizer = make_optimizer(1.0, "reset", weight_decay=personal_sgd.weight_decay)
        strategy = replace(strategy, companion=replace(companion, inner=personal_optimizer))
    return _replace_optimizer(strategy, optimizer)


def _check_allows_adam(cfg: DictConfig, strategy: Strategy) -> None:
    """Raise ValueError if a strategy needs SGD, or has settings that only SGD can apply."""
    linear = any(Guarantee.LINEAR_STEPS in part.requires for _, part in strategy.components())
    if reason := _LINEAR_STEPS_REASON if linear else DEFINED_BY_SGD.get(cfg.strategy._target_):
        raise _build_incompatibility_error(
            cfg, f"it needs SGD, because {reason}", "for example strategy=fedavg"
        )
    original = unwrap_optimizer(strategy.inner)
    _reject_sgd_momentum(cfg, original)
    if type(original) is not SGD:
        raise _build_incompatibility_error(
            cfg, f"its optimizer {type(original).__name__} is part of the method"
        )


def _reject_sgd_momentum(cfg: DictConfig, optimizer: InnerOptimiser) -> None:
    """Raise ValueError if the strategy's client `optimizer` is SGD with momentum.

    This is called before another optimizer replaces SGD, which would silently drop the momentum.
    """
    if isinstance(optimizer, Momentum):
        key = f"strategy.{_find_momentum_key(cfg.strategy)}"
        raise _build_incompatibility_error(
            cfg, f"{key}={optimizer.momentum} applies only to SGD", f"{key}=0 and inner.betas"
        )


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
    key = _find_momentum_key(parameters)
    try:
        with_momentum = (
            unwrap_optimizer(make_strategy(**{key: 0.5}).inner) if key in parameters else optimizer
        )
    except ValueError:
        # The strategy takes no momentum.
        with_momentum = optimizer
    if type(with_momentum) is Momentum:
        return with_momentum.buffers
    if type(with_momentum) is not SGD:
        reason = "it restarts the optimizer state on a schedule that only SGD supports"
        raise _build_incompatibility_error(cfg, reason, "strategy.buffers=keep")
    return optimizer.buffers if "buffers" in parameters else "reset"


def _find_momentum_key(strategy_keys: Any) -> str:
    """Return the strategy setting for client momentum: "local_momentum" or "momentum".

    The first is returned if it is among `strategy_keys`, the names of the strategy's settings.
    """
    return "local_momentum" if "local_momentum" in strategy_keys else "momentum"


def _reject_duplicate_hyperparameters(cfg: DictConfig, optimizer_keys: list[str]) -> None:
    """Raise ValueError if a hyperparameter is set for both the optimizer and the strategy.

    `optimizer_keys` has the names, such as "betas", that are set under `cfg.inner`, the client
    optimizer.
    """
    for key in (key for key in optimizer_keys if key in cfg.strategy):
        raise ValueError(f"inner.{key} would hide strategy.{key}; set strategy.{key} instead")


def _get_personalized_weight_decay(companion: Companion | None) -> float:
    """Return the weight decay of `companion`, the trainer of personalized models, or else 0."""
    return getattr(companion, "weight_decay", 0.0)


def _get_hyperparameters(optimizer: InnerOptimiser) -> dict[str, Any]:
    """Return the hyperparameters of an optimizer by name."""
    return {one.name: getattr(optimizer, one.name) for one in fields(optimizer) if one.repr}


def _build_incompatibility_error(cfg: DictConfig, reason: str, alternative: str = "") -> ValueError:
    """Build the error for a client optimizer (`inner=`) that the strategy does not support.

    The message gives `reason`, and suggests the setting `alternative` if that is not empty.
    """
    return ValueError(
        f"inner={cfg.inner._target_.rpartition('.')[2]} does not work with {cfg.strategy._target_}:"
        f" {reason}; leave inner= out{f', or use {alternative}' if alternative else ''}"
    )
