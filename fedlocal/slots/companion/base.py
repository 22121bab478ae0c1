"""The companion slot: a personalized model per client, in addition to the global model."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from fedlocal.slots.component import Component, Guarantee, View
from fedlocal.vectors.trees import Tree


@dataclass(frozen=True)
class Companion(Component):
    """A personalized model, which a client trains, is evaluated on, and never sends.

    By default the state is the personalized model itself, [P], which starts as the initial model; a
    subclass then only has to define `step`. A personalized model that takes no steps is evaluated
    with the buffers of the received model.

    Attributes:
        reads_all_data: Whether `begin` receives gradients over all of the client's examples.
        second_batch: Whether each local step draws a second mini-batch, for `view.second_gradient`.
        reads_gradient: Whether the step needs the gradient at the current model. If not, the
            simulated clock charges only the calls of `view.gradient`.
    """

    reads_all_data: ClassVar[bool] = False
    second_batch: ClassVar[bool] = False
    reads_gradient: ClassVar[bool] = True

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """`AVERAGING_SERVER` if clients do not start from the global model, else nothing."""
        from_anchor = type(self).start is Companion.start
        return frozenset() if from_anchor else frozenset({Guarantee.AVERAGING_SERVER})

    @property
    def tuning_steps(self) -> int:
        """Number of plain local steps that fine-tune `model` before each evaluation."""
        return 0

    @property
    def tuning_lr(self) -> float | None:
        """Learning rate of the fine-tuning steps; None uses that of the local steps."""
        return None

    def init(self, x: Tensor) -> Tree:
        """Return the state of a client before its first round; x is the initial model, [P]."""
        return x

    def begin(
        self, state: Tree, received: Tensor, gradient: Callable[[Tensor], Tensor] | None
    ) -> Tree:
        """Return the state for a round.

        Args:
            state: State that `end` returned.
            received: Model that the client has received, [P].
            gradient: Returns the gradient at a point [P] over all of the client's examples; None
                unless `reads_all_data`.
        """
        return state

    def start(self, state: Tree, received: Tensor) -> Tensor:
        """Return the model from which the shared local steps start, [P]."""
        return received

    def step(self, grad: Tensor, x: Tensor, state: Tree, view: View) -> Tree:
        """Return the state after a local step.

        Args:
            grad: Gradient of the shared model on the step's mini-batch, [P].
            x: The shared model before its step, [P].
            state: State before the step.
            view: Start of the round, learning rate, and gradients at other points.
        """
        return state

    def shared_gradient(self, grad: Tensor, x: Tensor, state: Tree, view: View) -> Tensor:
        """Return the gradient [P] that the shared model steps along; called after `step`."""
        return grad

    def end(self, state: Tree, x: Tensor) -> Tree:
        """Return the state to keep; x is the shared model after the local steps, [P]."""
        return state

    def model(self, state: Tree, received: Tensor) -> Tensor:
        """Return the personalized model [P], given the shared model that the client gets next."""
        return state
