"""Observe the parameter groups with which the clients of a `fedlocal.Method` take their steps."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any
from weakref import WeakSet

from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from fedlocal.methods.method import overrides_hook
from fedlocal.methods.optimizers import ClientOptimizer
from fedlocal.methods.simulation import MethodSimulation
from fedlocal.methods.step_schedule import find_active_lr_schedule

# The settings of a group that are compared, besides its learning rate.
_SETTINGS = ("weight_decay", "momentum", "nesterov", "dampening", "betas", "eps")


class ParameterGroupRecorder:
    """Records the optimizer parameter groups of a custom `Method.train`, for the run's summary.

    Each client optimizer in this process is inspected at its first step of a round.

    Attributes:
        groups: A text such as "lr x 0.1" for each group that overrides its optimizer's defaults;
            None until a step has been seen. Only the latest round with a step counts, so that a
            resumed run has the same summary.
    """

    def __init__(self, sim: MethodSimulation) -> None:
        self._sim = sim
        self.groups: list[str] | None = None

    @contextmanager
    def observe_round(self) -> Iterator[None]:
        """Record the parameter groups used in the enclosed round, if `train` is overridden."""
        if not overrides_hook(self._sim.method, "train"):
            yield
            return
        seen = WeakSet[Optimizer]()
        descriptions = set[str]()

        def read_groups(optimizer: Optimizer, *_: Any) -> None:
            # Only a client's hook has a schedule; the server may have an optimizer too.
            if find_active_lr_schedule() is not None and optimizer not in seen:
                seen.add(optimizer)
                descriptions.update(_describe_param_groups(optimizer))

        with register_optimizer_step_pre_hook(read_groups):
            yield
        if descriptions:
            self.groups = sorted(descriptions - {""})


def _describe_param_groups(optimizer: Optimizer) -> list[str]:
    """Describe how each parameter group differs from the optimizer's defaults; "" if equal."""
    if len(optimizer.param_groups) == 1 and not isinstance(optimizer, ClientOptimizer):
        return [""]
    return [
        " ".join(_list_group_overrides(group, optimizer.defaults))
        for group in optimizer.param_groups
    ]


def _list_group_overrides(group: Mapping[str, Any], defaults: Mapping[str, Any]) -> Iterator[str]:
    """Yield a text such as "lr x 0.1" for each default that a parameter group overrides."""
    # The run's schedule keeps `lr_factor`, and torch's schedulers keep `initial_lr`.
    factor = group.get("lr_factor")
    lr = group.get("initial_lr", group.get("lr"))
    if factor is None and lr is not None and defaults.get("lr"):
        factor = float(lr) / float(defaults["lr"])
    if factor is not None and factor != 1:
        yield f"lr x {factor:.4g}"
    for key in _SETTINGS:
        if key in defaults and group.get(key) != defaults[key]:
            yield f"{key}={group.get(key)}".removesuffix(".0")
