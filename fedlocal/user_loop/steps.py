"""Observe the steps of a user's optimizer, and let a strategy correct their gradients."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from math import nan
from typing import Any
from weakref import WeakSet

from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from fedlocal.slots.correction.penalties import Proximal
from fedlocal.slots.strategy import Strategy

StepArguments = tuple[tuple[Any, ...], dict[str, Any]]

_OBSERVED_OPTIMIZERS = WeakSet[Optimizer]()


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

    Args:
        group: A parameter group of the optimizer, with its present settings.
        velocity: The momentum buffer; None before the first step.
        gradient: The gradient of this step.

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
