"""The user's optimizer: its checks, its state between rounds, and its stand-in for a strategy."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, cast

import torch
from torch import Tensor
from torch.optim import SGD, Adam, Optimizer

from fedlocal.slots import Guarantee
from fedlocal.slots.correction.base import NoCorrection
from fedlocal.slots.inner.base import BROKEN_BY_BUFFERS, Buffered, Buffers
from fedlocal.slots.strategy import Strategy
from fedlocal.user_loop.model import copy_to_device
from fedlocal.user_loop.requirements import describe_nonlinear_steps
from fedlocal.vectors.trees import Tree


@dataclass(frozen=True)
class OptimizerStandIn(Buffered):
    """Takes the place of a strategy's client optimizer while the user's optimizer takes the steps.

    Attributes:
        is_linear: Whether the user's optimizer is SGD with one learning rate.
        averaged: Keys of the user's optimizer state that every round averages.
        gains: For each step of the round that is ending, the factor by which momentum lengthens a
            step along a constant gradient. The owner fills this list.
    """

    is_linear: bool = False
    averaged: tuple[str, ...] = ()
    gains: list[float] = field(default_factory=list, repr=False, compare=False)

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """`LINEAR_STEPS` unless the steps are linear, and the guarantees that `buffers` breaks."""
        return BROKEN_BY_BUFFERS[self.buffers] if self.is_linear else super().breaks

    def effective(self, rates: Tensor) -> Tensor:
        gains = torch.tensor(self.gains[: len(rates)] or 1.0, dtype=rates.dtype, device="cpu")
        return rates * copy_to_device(gains, rates.device)

    def init(self, x: Tensor) -> Tree:
        return tuple(torch.zeros_like(x) for _ in self.averaged)

    def step(self, x: Tensor, direction: Tensor, state: Tree, lr: Tensor) -> tuple[Tensor, Tree]:
        return x, state


class UserOptimizer:
    """A user's optimizers, with the treatment of their state that a strategy prescribes.

    Attributes:
        wrapped: The optimizers of torch, without the wrappers of Accelerate or Lightning. There is
            only one if the strategy corrects gradients or averages the state.
        name: The names of their classes.
        treatment: What the strategy does to their state: "keep", "reset" or "average".
        stand_in: Their description for the strategy.
    """

    def __init__(
        self, optimizer: Any, strategy: Strategy, parameters: Mapping[str, Tensor]
    ) -> None:
        """Raise ValueError unless the optimizer trains these parameters as the strategy needs."""
        given = optimizer if isinstance(optimizer, list | tuple) and optimizer else [optimizer]
        self.wrapped = [*map(_unwrap_optimizer, given)]
        self.name = " and ".join(type(one).__name__ for one in self.wrapped)
        self._strategy = strategy
        self._parameters = parameters
        self.treatment: Buffers = cast(Buffered, strategy.inner).buffers
        self._check_count()
        self.stand_in = self._build_stand_in()
        self._check_guarantees(self.stand_in)
        self._check_minimizes()
        self._check_holds_trained_parameters()
        self.check_holds_no_others()

    def check_settings(self) -> None:
        """Raise ValueError if a scheduler has changed a setting that the strategy relies on."""
        present = self._build_stand_in()
        if present != self.stand_in:
            self._check_guarantees(present)
        if {*present.averaged} - {*self.stand_in.averaged}:
            raise ValueError(
                "the optimizer has gained momentum, which this method must average; set the"
                " momentum and create the scheduler before synchronize"
            )

    def check_holds_no_others(self) -> None:
        """Raise ValueError if the optimizer trains a parameter that is not synchronized."""
        known = {*map(id, self._parameters.values())}
        if any(p.requires_grad and id(p) not in known for p in self._list_parameters()):
            raise ValueError(
                "the optimizer trains a parameter that was frozen, or not in the model, when"
                " synchronize was called. Pass all modules in one torch.nn.ModuleList; to unfreeze"
                " layers, call sync.finish() first, and synchronize again afterward"
            )

    def begin_round(self) -> None:
        """Reset the optimizer's state if the strategy does so in every round."""
        if self.treatment != "reset":
            return
        for optimizer in self.wrapped:
            _reset_state(optimizer)

    def collect_state(self, key: str) -> dict[str, Tensor]:
        """Return one kind of optimizer state by parameter name, where it exists."""
        (optimizer,) = self.wrapped
        states = ((name, optimizer.state.get(p, {})) for name, p in self._parameters.items())
        return {name: state[key] for name, state in states if state.get(key) is not None}

    def _list_parameters(self) -> list[Tensor]:
        return [p for group in self._list_groups() for p in group["params"]]

    def _list_groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self.wrapped for group in optimizer.param_groups]

    def _check_count(self) -> None:
        """Raise ValueError if there are several optimizers, and the strategy needs one."""
        if len(self.wrapped) == 1:
            return
        if len({*map(id, self.wrapped)}) < len(self.wrapped):
            raise ValueError("the list has the same optimizer twice; pass each one once")
        if type(self._strategy.correction) is not NoCorrection:
            raise ValueError(
                f"{self._strategy.correction} needs one optimizer, got {self.name}; use local_sgd"
                " or diloco, which take several, or one SGD with one learning rate"
            )
        if self.treatment == "average":
            raise ValueError(
                f"buffers='average' needs one optimizer, got {self.name}; use buffers='keep', or"
                " one SGD, Adam or AdamW with parameter groups"
            )

    def _build_stand_in(self) -> OptimizerStandIn:
        keys = _list_state_keys(self.wrapped[0]) if len(self.wrapped) == 1 else None
        if keys is None and self.treatment == "average":
            raise ValueError(
                "this method averages the optimizer's state, which fedlocal knows only for SGD,"
                f" Adam and AdamW, got {self.name}; use one of these, or"
                " buffers='keep'"
            )
        return OptimizerStandIn(
            lr=1.0,
            # An optimizer without state begins every round as a new one.
            buffers="reset" if keys == () else self.treatment,
            is_linear=not self._describe_nonlinear_steps(),
            averaged=keys if keys and self.treatment == "average" else (),
        )

    def _describe_nonlinear_steps(self) -> str:
        first, *others = self.wrapped
        if others:
            return "there are several optimizers"
        has_dampening = any(group.get("dampening") for group in first.param_groups)
        return describe_nonlinear_steps(first) or "this SGD has dampening" * has_dampening

    def _check_guarantees(self, stand_in: OptimizerStandIn) -> None:
        for slot, part in self._strategy.components():
            broken = frozenset() if slot == "inner" else part.requires & stand_in.breaks
            if Guarantee.LINEAR_STEPS in broken:
                raise ValueError(
                    f"{part} needs SGD with one learning rate, but"
                    f" {self._describe_nonlinear_steps()}; use such an optimizer, or a method"
                    " without drift correction, such as local_sgd or diloco"
                )
            if broken:
                raise ValueError(
                    f"{part} does not work with momentum under buffers={self.treatment!r}; use SGD"
                    " without momentum, or buffers='reset' if the method has that option"
                )

    def _check_minimizes(self) -> None:
        correction = self._strategy.correction
        maximizes = any(group.get("maximize") for group in self._list_groups())
        if maximizes and type(correction) is not NoCorrection:
            raise ValueError(
                f"maximize=True would reverse {correction}; minimize the negated objective"
            )

    def _check_holds_trained_parameters(self) -> None:
        held = {*map(id, self._list_parameters())}
        for name, parameter in self._parameters.items():
            if id(parameter) not in held:
                raise ValueError(
                    f"the optimizer does not hold {name}; freeze it with requires_grad_(False), or"
                    " pass optimizers for all trained parameters, created after wrapping the model"
                )


def _unwrap_optimizer(optimizer: Any) -> Optimizer:
    while isinstance(getattr(optimizer, "optimizer", None), Optimizer):
        optimizer = optimizer.optimizer
    if not isinstance(optimizer, Optimizer):
        raise ValueError(
            "optimizer must be a torch.optim.Optimizer or a list of them, got"
            f" {type(optimizer).__name__}"
        )
    if type(optimizer).__module__.startswith("torch.distributed."):
        raise ValueError(
            f"{type(optimizer).__name__} communicates by itself; pass a plain optimizer"
        )
    return optimizer


def _reset_state(optimizer: Optimizer) -> None:
    if not isinstance(optimizer, SGD | Adam):
        optimizer.state.clear()
        return
    # In place: fused SGD leaves new momentum uninitialized if a GradScaler skips that step.
    for state in optimizer.state.values():
        for value in filter(torch.is_tensor, state.values()):
            value.zero_()


def _list_state_keys(optimizer: Optimizer) -> tuple[str, ...] | None:
    """Return the keys of the state that has a value for each weight; None if they are unknown."""
    groups = optimizer.param_groups
    if isinstance(optimizer, SGD):
        return ("momentum_buffer",) if any(group["momentum"] for group in groups) else ()
    if isinstance(optimizer, Adam):
        has_maximum = any(group["amsgrad"] for group in groups)
        return ("exp_avg", "exp_avg_sq", *["max_exp_avg_sq"] * has_maximum)
    return None
