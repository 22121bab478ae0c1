"""Apply a strategy's gradient corrections to the optimizer steps of a user's training loop."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.optimizer import (
    Optimizer,
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from fedlocal.flower.user_app.strategy_checks import (
    check_optimizer_suits_strategy,
    reject_extra_gradient,
)
from fedlocal.rounds.run_state import RoundStart
from fedlocal.slots import Guarantee, View
from fedlocal.slots.correction.base import NoCorrection
from fedlocal.slots.strategy import Strategy
from fedlocal.user_loop.requirements import needs_guarantee
from fedlocal.user_loop.steps import (
    StepHook,
    advance_momentum,
    get_dense_gradient,
    get_proximal_weight,
)
from fedlocal.utils.torch_private import has_step_post_hooks
from fedlocal.vectors.trees import ParamSpec, Tree, tree_map


class StepSizeLog:
    """The learning rates and effective step sizes of a user's optimizer steps in one round.

    Attributes:
        learning_rates: Learning rate of each step.
        effective_step_sizes: Distance that each step moves a model along a constant gradient of 1.
            With momentum, this distance grows from step to step.
        proximal_step_sum: The total distance of all steps along such a gradient, when the
            strategy's proximal term pulls the model back.
    """

    def __init__(self, mu: float = 0.0) -> None:
        """Begin a round.

        Args:
            mu: Weight of the proximal term that the strategy adds to the loop's gradients.
        """
        self.learning_rates: list[float] = []
        self.effective_step_sizes: list[float] = []
        self.proximal_step_sum = 0.0
        self._mu = mu
        # Holds references to the optimizers, since Python reuses the id of a deleted object.
        self._velocities: dict[int, tuple[Optimizer, list[float]]] = {}

    def has_stepped(self, optimizer: Optimizer) -> bool:
        """Return whether the optimizer has taken a step in this round."""
        return id(optimizer) in self._velocities

    def record_step(self, optimizer: Optimizer) -> None:
        """Record an optimizer's next step, with its current learning rate and momentum."""
        group = optimizer.param_groups[0]
        lr = float(group["lr"])
        # Without and with the proximal term.
        grads = [1.0, 1.0 - self._mu * self.proximal_step_sum]
        previous = self._velocities[id(optimizer)][1] if self.has_stepped(optimizer) else [None] * 2
        velocities, directions = zip(
            *map(advance_momentum, [group] * 2, previous, grads, strict=True), strict=True
        )
        self._velocities[id(optimizer)] = optimizer, [*velocities]
        self.learning_rates.append(lr)
        self.effective_step_sizes.append(lr * directions[0])
        self.proximal_step_sum += lr * directions[1]


class GradientCorrectionHooks:
    """Global optimizer hooks that apply a strategy's gradient correction during one round.

    The correcting hook is registered anew before each step, so that it runs after the user's hooks,
    which may clip gradients or set the learning rate.

    Attributes:
        step_log: The steps of the round.
    """

    def __init__(
        self,
        strategy: Strategy,
        model: nn.Module,
        spec: ParamSpec,
        start: RoundStart,
        control: Tree,
    ) -> None:
        """Add the hooks.

        Args:
            strategy: The strategy, bound to the model.
            model: The user's model, with the parameters from which the round starts.
            spec: Its trained parameters.
            start: The client's parameters and correction state at the start of the round.
            control: The server's broadcast for the correction.
        """
        self.step_log = StepSizeLog(get_proximal_weight(strategy))
        self._strategy = strategy
        self._model = model
        self._spec = spec
        self._start = start
        self._control = control
        self._needs_linear_steps = needs_guarantee(strategy, Guarantee.LINEAR_STEPS)
        # If several optimizers share the model, the one with this parameter counts the steps.
        self._counting_param_name = ""
        # Parameters after the last step; None while one is taken.
        self._params_after_step: Tensor | None = self.flatten_params(dict(model.named_parameters()))
        self._step_hook = StepHook(self._correct_gradients)
        self._global_hooks = [
            register_optimizer_step_pre_hook(self._put_hook_last),
            register_optimizer_step_post_hook(self._after_step),
        ]

    def remove_hooks(self) -> None:
        """Remove this round's hooks from all optimizers."""
        for hook in (*self._global_hooks, self._step_hook):
            hook.remove()

    def get_final_params(self) -> Tensor:
        """Return the trained parameters [P] after the round.

        Raises:
            ValueError: No step was taken, or something else has changed the parameters since.
        """
        if not self.step_log.learning_rates:
            raise ValueError("no optimizer of the model took a step in this round")
        x = self.flatten_params(self._get_named_params())
        self._check_unchanged(x)
        return x

    def flatten_params(self, named: Mapping[str, Tensor]) -> Tensor:
        """Return the model's trainable parameters as one vector, [P]."""
        return self._spec.flat(named, named[self._spec.names[0]])

    def _get_named_params(self) -> dict[str, Tensor]:
        """Return the model's parameters by name.

        Raises:
            ValueError: A parameter that was trained at the start of the round is gone.
        """
        named: dict[str, Tensor] = dict(self._model.named_parameters())
        gone = [name for name in self._spec.names if name not in named]
        if gone:
            raise ValueError(
                f"{gone[0]} was a parameter of the model at the start of the round and no longer"
                " is; prune, parametrize or replace layers before local_round"
            )
        return named

    def _put_hook_last(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        """Hook an optimizer of the model, after the user's hooks."""
        _, optimized_names = self._find_optimized_params(optimizer)
        if not optimized_names:
            return
        if self._needs_linear_steps and len(optimized_names) < len(self._spec.names):
            raise ValueError(
                f"{self._strategy.correction} needs one optimizer for the whole model, and this"
                f" {type(optimizer).__name__} has {len(optimized_names)} of"
                f" {len(self._spec.names)} trained tensors;"
                " freeze others with requires_grad_(False) before local_round"
            )
        self._step_hook.attach_last(optimizer)

    def _find_optimized_params(self, optimizer: Optimizer) -> tuple[dict[str, Tensor], set[str]]:
        """Return all parameters by name, and the names of the trainable ones in this optimizer."""
        param_ids = {id(p) for group in optimizer.param_groups for p in group["params"]}
        named = self._get_named_params()
        return named, {name for name in self._spec.names if id(named[name]) in param_ids}

    def _correct_gradients(self, optimizer: Optimizer) -> None:
        """Count the next step, and replace the optimizer's gradients with the corrected ones."""
        params, optimized_names = self._find_optimized_params(optimizer)
        check_optimizer_suits_strategy(
            self._strategy, optimizer, not self.step_log.has_stepped(optimizer)
        )
        self._counting_param_name = self._counting_param_name or min(optimized_names)
        if self._counting_param_name in optimized_names:
            self.step_log.record_step(optimizer)
        is_uncorrected = type(self._strategy.correction) is NoCorrection
        if is_uncorrected and not self._needs_linear_steps:
            return
        x = self.flatten_params(params)
        self._check_unchanged(x)
        self._params_after_step = None
        if self._needs_linear_steps and has_step_post_hooks(optimizer):
            raise ValueError(
                f"{self._strategy.correction} needs parameters that the optimizer alone changes,"
                f" and this {type(optimizer).__name__} has a hook that runs after each step;"
                " remove it"
            )
        if is_uncorrected:
            return
        if getattr(optimizer, "grad_scale", None) is not None:
            raise ValueError(
                f"{self._strategy.correction} needs gradients that are not scaled; call"
                " scaler.unscale_(optimizer) before scaler.step(optimizer)"
            )
        grads = {name: _get_gradient_or_zeros(name, params[name]) for name in self._spec.names}
        start, control = tree_map(lambda t: t.to(x.device), (self._start, self._control))
        view = View(start.start, control, reject_extra_gradient)
        grad = self._spec.flat(grads, x)
        corrected = self._strategy.correction.correct(grad, x, start.correction, view)
        assert isinstance(corrected, Tensor)  # `strategy_of` refuses those with a state
        for name, new_grad in self._spec.named(corrected).items():
            if name not in optimized_names:
                continue
            if params[name].grad is not None and params[name].requires_grad:
                self._step_hook.replace_gradient(params[name], new_grad.to(params[name].dtype))
            elif bool(new_grad.any()):
                # The loop does not update this parameter, so only the correction would move it.
                raise ValueError(
                    f"{name} has no gradient in this step or is frozen, and"
                    f" {self._strategy.correction} corrects it. Freeze it before local_round;"
                    " if only some steps use it, call optimizer.zero_grad(set_to_none=False)"
                )

    def _after_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        """Restore the user's uncorrected gradients, which another step may use."""
        self._step_hook.restore_gradients()
        if self._params_after_step is None:
            self._params_after_step = self.flatten_params(self._get_named_params())

    def _check_unchanged(self, x: Tensor) -> None:
        """Raise ValueError if the parameters x [P] differ from those after the last step.

        Strategies that need linear steps know only what an optimizer changes.
        """
        if (
            not self._needs_linear_steps
            or self._params_after_step is None
            or torch.equal(x, self._params_after_step)
        ):
            return
        # NaN equals nothing; the server names clients whose updates are not finite.
        if bool(self._params_after_step.isfinite().all()):
            raise ValueError(
                f"{self._strategy.correction} needs parameters that the optimizer alone changes;"
                " this loop also changes them outside optimizer.step(), for example by restoring"
                " its best epoch"
            )


def _get_gradient_or_zeros(name: str, parameter: Tensor) -> Tensor:
    """Return a parameter's gradient, or zeros if it has none; raise ValueError if it is sparse."""
    grad = get_dense_gradient(name, parameter)
    return torch.zeros_like(parameter) if grad is None else grad
