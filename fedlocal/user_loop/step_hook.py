"""The hook that replaces the gradients of a user's optimizer for the duration of one step."""

from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from fedlocal.slots.correction.proximal import Proximal
from fedlocal.slots.strategy import Strategy

StepArguments = tuple[tuple[Any, ...], dict[str, Any]]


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
