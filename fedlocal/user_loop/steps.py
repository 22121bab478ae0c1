"""Observe the steps of a user's optimizer, and let a strategy correct their gradients."""

from collections.abc import Callable
from dataclasses import dataclass, field
from math import nan
from typing import Any
from weakref import WeakSet

from torch.optim import Optimizer

from fedlocal.user_loop.step_hook import StepArguments, StepHook, advance_momentum

_OBSERVED_OPTIMIZERS = WeakSet[Optimizer]()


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
