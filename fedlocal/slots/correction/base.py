"""The correction slot, which modifies the gradient of a local step."""

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from fedlocal.slots.capabilities import Elementwise
from fedlocal.slots.component import Component, Guarantee, Round, View
from fedlocal.vectors.trees import Tree


@dataclass(frozen=True)
class Correction(Component):
    """Base class of gradient corrections, such as a proximal term or control variates.

    A correction changes the direction of each local step. It may use a control vector that the
    server broadcasts.

    Attributes:
        reads_all_data: Whether `begin` receives the gradient over all of the client's examples.
        needs_gradient_exchange: Whether a round starts with a gradient exchange, in which the
            cohort uploads full-batch gradients at the global model for `combine_gradients`.
        updates_state: Whether `correct` returns (direction, state), with the state for the next
            step.
        reads_gradient: Whether the step needs the gradient at the current model. If not, the
            simulated clock charges only the calls of `view.gradient`.
    """

    reads_all_data: ClassVar[bool] = False
    needs_gradient_exchange: ClassVar[bool] = False
    updates_state: ClassVar[bool] = False
    reads_gradient: ClassVar[bool] = True

    @property
    def requires(self) -> frozenset[Guarantee]:
        """The guarantees that most control variates need; override this to require fewer."""
        needed = frozenset({Guarantee.AVERAGING_SERVER, Guarantee.BARRIER})
        reads_updates = type(self).combine is not Correction.combine
        return needed | {Guarantee.SCREENED_UPDATES} if reads_updates else needed

    @property
    def learns(self) -> bool:
        """Whether the correction is estimated from earlier rounds, as control variates are.

        A `Chain` allows only one such correction, because two of them would both compensate the
        same client drift. The default is true if the class defines `end`, `combine` or
        `combine_gradients`. Set `learns = False` if your class uses these hooks for something other
        than estimating the drift, such as collecting statistics.
        """
        hooks = ("end", "combine", "combine_gradients")
        return any(getattr(type(self), name) is not getattr(Correction, name) for name in hooks)

    def init(self, x: Tensor) -> Tree:
        """Return the state of a client before its first round; x [P] gives shape and dtype."""
        return ()

    def control(self, x: Tensor) -> Tree:
        """Return the control vector that the server broadcasts in the first round."""
        return ()

    def begin(self, state: Tree, start: Tensor, control: Tree, full_gradient: Tree) -> Tree:
        """Return the client's state for the round.

        Args:
            state: State that `end` returned.
            start: Model that the round starts from, after the download, [P].
            control: Control vector that the server broadcast.
            full_gradient: Gradient at `start` over all of the client's examples, [P]; () unless
                `reads_all_data`.
        """
        return state

    def correct(
        self, grad: Tensor, x: Tensor, state: Tree, view: View
    ) -> Tensor | tuple[Tensor, Tree]:
        """Return the direction of the step at x, [P], given the mini-batch gradient there.

        If `updates_state` is true, return (direction, next state). The tensors of the state must
        keep their shapes.
        """
        return grad

    def personal_direction(self, grad: Tensor, x: Tensor) -> Tensor:
        """Return the step direction of the personal parameters x [Q]; by default their gradient.

        A correction that applies the weight decay instead of the client optimizer also adds it
        here.
        """
        return grad

    def end(
        self, state: Tree, start: Tensor, public_copy: Tensor, step_sum: Tensor, control: Tree
    ) -> tuple[Tree, Tree]:
        """Return the state to keep and the report to upload.

        Args:
            state: State that `begin` returned, or the last state that `correct` returned.
            start: Model that the round started from, [P].
            public_copy: The server's copy of this client's model, [P]; with a lossy uplink it
                differs from the exact model.
            step_sum: Distance that the client would move in the round if its gradient were always
                1, []. For SGD this is the sum of the learning rates; with momentum it is the sum of
                `InnerOptimiser.effective`.
            control: Control vector that the server broadcast.
        """
        return state, ()

    def combine_gradients(self, control: Tree, gradients: Tensor, weights: Tensor) -> Tree:
        """Return the round's broadcast from the cohort's gradients [S, P] and weights [S]."""
        return control

    def combine(self, control: Tree, reports: Tree, received: Tensor, info: Round) -> Tree:
        """Return the next broadcast from the cohort's reports [S, ...] and messages [S, P]."""
        return control


@dataclass(frozen=True)
class NoCorrection(Correction, Elementwise):
    """No correction: step along the mini-batch gradient."""

    @property
    def requires(self) -> frozenset[Guarantee]:
        """No guarantees are required."""
        return frozenset()
