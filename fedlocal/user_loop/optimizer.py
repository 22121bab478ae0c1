"""The user's optimizer: its checks, its stand-in for a strategy, and the hooks on its steps."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from math import nan
from typing import Any, cast
from weakref import WeakSet

import torch
from torch import Tensor
from torch.optim import SGD, Adam, Optimizer
from torch.utils.hooks import RemovableHandle

from fedlocal.slots import Guarantee
from fedlocal.slots.correction.base import NoCorrection
from fedlocal.slots.correction.regularizers import Proximal
from fedlocal.slots.inner.base import BROKEN_BY_BUFFERS, Buffered, Buffers
from fedlocal.slots.strategy import Strategy
from fedlocal.user_loop.requirements import describe_nonlinear_steps
from fedlocal.vectors.transfers import copy_to_device
from fedlocal.vectors.trees import Tree

StepArguments = tuple[tuple[Any, ...], dict[str, Any]]

_OBSERVED_OPTIMIZERS = WeakSet[Optimizer]()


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
        maximizes = any(group.get("maximize") for group in self._list_groups())
        if maximizes and type(strategy.correction) is not NoCorrection:
            raise ValueError(
                f"maximize=True would reverse {strategy.correction}; minimize the negated objective"
            )
        held = {*map(id, self._list_parameters())}
        for name, parameter in parameters.items():
            if id(parameter) not in held:
                raise ValueError(
                    f"the optimizer does not hold {name}; freeze it with requires_grad_(False), or"
                    " pass optimizers for all trained parameters, created after wrapping the model"
                )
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
            if not isinstance(optimizer, SGD | Adam):
                optimizer.state.clear()
                continue
            # In place: fused SGD leaves new momentum uninitialized if a GradScaler skips that step.
            for state in optimizer.state.values():
                for value in filter(torch.is_tensor, state.values()):
                    value.zero_()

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


def _list_state_keys(optimizer: Optimizer) -> tuple[str, ...] | None:
    """Return the keys of the state that has a value for each weight; None if they are unknown."""
    groups = optimizer.param_groups
    if isinstance(optimizer, SGD):
        return ("momentum_buffer",) if any(group["momentum"] for group in groups) else ()
    if isinstance(optimizer, Adam):
        has_maximum = any(group["amsgrad"] for group in groups)
        return ("exp_avg", "exp_avg_sq", *["max_exp_avg_sq"] * has_maximum)
    return None


class StepHook:
    """Calls a function when the gradients of a step are final, unless a `GradScaler` skips it.

    The function may call `replace_gradient`. The owner calls `restore_gradients` after the step.
    """

    def __init__(self, on_gradients: Callable[[Optimizer], None]) -> None:
        self._on_gradients = on_gradients
        self._handles: dict[int, RemovableHandle] = {}
        # Parameters and the user's gradients, while a step takes the corrected ones.
        self._user_gradients: list[tuple[Tensor, Tensor | None]] = []

    def attach_last(self, optimizer: Optimizer) -> None:
        """Register the hook after the user's, which may clip gradients or set the learning rate."""
        if id(optimizer) in self._handles:
            self._handles[id(optimizer)].remove()
        self._handles[id(optimizer)] = optimizer.register_step_pre_hook(self.before_step)

    def remove(self) -> None:
        """Remove the hook from all optimizers."""
        for handle in self._handles.values():
            handle.remove()

    def replace_gradient(self, parameter: Tensor, gradient: Tensor) -> None:
        """Let the current step use this gradient."""
        self._user_gradients.append((parameter, parameter.grad))
        parameter.grad = gradient

    def restore_gradients(self) -> None:
        """Restore the user's gradients, which the loop may log or use in another step."""
        for parameter, gradient in self._user_gradients:
            parameter.grad = gradient
        self._user_gradients = []

    def before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> StepArguments | None:
        """Call the function now, or return arguments whose closure calls it."""
        closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
        if closure is None:
            self._call_unless_skipped(optimizer)
            return None

        def evaluate_and_call() -> Any:
            # The gradients are computed within the step, as Lightning does it.
            loss = closure()
            self._call_unless_skipped(optimizer)
            return loss

        return args[:1], {**kwargs, "closure": evaluate_and_call}

    def _call_unless_skipped(self, optimizer: Optimizer) -> None:
        # A fused optimizer skips a step with infinite gradients only after its hooks have run.
        infinite = getattr(optimizer, "found_inf", None)
        if infinite is None or not float(infinite):
            self._on_gradients(optimizer)


def get_dense_gradient(name: str, parameter: Tensor) -> Tensor | None:
    """Return a parameter's gradient, if it has one; raise ValueError if it is sparse."""
    gradient = parameter.grad
    if gradient is not None and gradient.is_sparse:
        raise ValueError(
            f"the gradient of {name} is sparse, and a gradient correction is dense; create the"
            " layer with sparse=False"
        )
    return gradient


def get_proximal_weight(strategy: Strategy) -> float:
    """Return the weight of the proximal term that the strategy adds to gradients, or 0."""
    return strategy.correction.mu if isinstance(strategy.correction, Proximal) else 0.0


def advance_momentum(
    group: Mapping[str, Any], velocity: float | None, gradient: float
) -> tuple[float, float]:
    """Apply the momentum of torch's SGD to one number; return the next velocity and direction.

    `group` is the optimizer's parameter group, and `velocity` is None before the first step.

    >>> advance_momentum({"momentum": 0.5, "nesterov": True}, 1.0, 1.0)
    (1.5, 1.75)
    """
    momentum = float(group.get("momentum", 0.0))
    if momentum and velocity is not None:
        velocity = momentum * velocity + (1 - float(group.get("dampening", 0.0))) * gradient
    else:
        velocity = gradient
    return velocity, gradient + momentum * velocity if group.get("nesterov") else velocity


@dataclass
class RoundSteps:
    """This rank's steps in the current round.

    Attributes:
        rates: The learning rate of each step; NaN for a skipped step.
        gains: The factor by which momentum lengthens each step along a constant gradient; NaN for a
            skipped step.
        velocity: The momentum buffer for a constant gradient of 1; None before the first step.
        proximal_velocity: The same if the strategy's proximal term pulls the model back.
        proximal_length: The distance of all steps along that gradient, with the proximal term.
        loss_sum: The sum of the reported losses.
    """

    rates: list[float] = field(default_factory=list)
    gains: list[float] = field(default_factory=list)
    velocity: float | None = None
    proximal_velocity: float | None = None
    proximal_length: float = 0.0
    loss_sum: float = 0.0

    def add(self, group: dict[str, Any] | None, mu: float) -> None:
        """Add a step with the optimizer's settings, None if skipped, and a proximal weight."""
        if group is None:
            self.rates.append(nan)
            self.gains.append(nan)
            return
        self.velocity, gain = advance_momentum(group, self.velocity, 1.0)
        self.rates.append(group["lr"])
        self.gains.append(gain)
        gradient = 1.0 - mu * self.proximal_length
        self.proximal_velocity, pull = advance_momentum(group, self.proximal_velocity, gradient)
        self.proximal_length += group["lr"] * pull


class StepObserver(StepHook):
    """Hooks one optimizer, and notes the settings of its latest step.

    It ends no round, because a hook does not run when a `GradScaler` skips the step of one rank.
    """

    def __init__(self, optimizer: Optimizer, correct_gradients: Callable[[], None]) -> None:
        """Register the hooks, which keep this object alive as long as the optimizer."""
        super().__init__(self._note_and_correct)
        self._optimizer = optimizer
        self._correct_gradients = correct_gradients
        self._settings: dict[str, Any] | None = None
        self._closure: Any = None
        self._has_ended = False
        self._post_hook = optimizer.register_step_post_hook(self._after_step)
        self.attach_last(optimizer)
        _OBSERVED_OPTIMIZERS.add(optimizer)

    def check_no_step_pending(self) -> None:
        """Raise RuntimeError if the optimizer has taken a step since `pop_settings`."""
        if self._has_ended:
            raise RuntimeError(
                "an optimizer step has not been counted; call sync.step() once after each"
                " optimizer.step()"
            )

    def pop_settings(self) -> dict[str, Any] | None:
        """Return the settings of the step since the last call; None if it was skipped."""
        settings = self._settings
        self._settings = None
        self._closure = None
        self._has_ended = False
        self.restore_gradients()
        self.attach_last(self._optimizer)
        return settings

    def remove(self) -> None:
        super().remove()
        self._post_hook.remove()
        _OBSERVED_OPTIMIZERS.discard(self._optimizer)

    def before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> StepArguments | None:
        self.check_no_step_pending()
        is_wrapped = self._closure is not None and self._closure in (*args, *kwargs.values())
        if self._settings is not None or is_wrapped:
            # The hooks run again if the step of a subclass calls that of its base class.
            return None
        arguments = super().before_step(optimizer, args, kwargs)
        self._closure = arguments and arguments[1]["closure"]
        return arguments

    def _note_and_correct(self, optimizer: Optimizer) -> None:
        self._correct_gradients()
        group = optimizer.param_groups[0]
        # A scheduler may change a tensor in place.
        self._settings = {**group, "lr": float(group["lr"])}

    def _after_step(self, *_: object) -> None:
        self._has_ended = True
        self.restore_gradients()


def check_not_observed(optimizer: Optimizer) -> None:
    """Raise ValueError if an unfinished call of `synchronize` hooks this optimizer."""
    if optimizer in _OBSERVED_OPTIMIZERS:
        raise ValueError(
            "this optimizer is synchronized already; call synchronize once before the loop, or"
            " call sync.finish() first"
        )
