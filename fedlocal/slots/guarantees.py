"""The guarantees that components require or break, and the round information they receive."""

from collections.abc import Callable
from enum import Enum
from typing import NamedTuple

from torch import Tensor

from fedlocal.vectors.trees import Tree


class Guarantee(Enum):
    """A property that a component may require; the value is its text in error messages."""

    PLAIN_MEAN = "the next anchor is the weighted mean of the clients' models"
    FRESH_PUBLIC_COPY = "the server's copy of a client starts every round at the broadcast model"
    FRESH_BELIEF = FRESH_PUBLIC_COPY  # its former name
    LOSSLESS_UPLINK = "the server reads every upload exactly"
    LOSSLESS_DOWNLINK = "every client receives the anchor exactly"
    EQUAL_STEPS = "all clients take the same number of local steps in a round"
    FULL_PARTICIPATION = "every client takes part in every round"
    AVERAGING_SERVER = "a server averages the models of clients that start from its anchor"
    BARRIER = "a round begins when the one before is finished"
    EQUAL_WEIGHTS = "all clients have equal weight in the mean"
    LINEAR_STEPS = "each local step is a known multiple of its direction"
    EQUAL_BUFFERS = "clients' buffers are equal when a round begins (buffers=reset or average)"
    FRESH_BUFFERS = "clients' buffers begin every round at zero (buffers=reset)"
    HONEST_REPORTS = "what a single client reports, such as its loss, is true"
    SCREENED_UPDATES = "every component reads the updates as the mixing does"


class Timing(Enum):
    """The time at which uploads are applied.

    BARRIER: Computation and communication alternate.
    OVERLAPPED: Clients receive the result of the previous round, so that communication overlaps
        with computation.
    ASYNCHRONOUS: Uploads are applied on arrival; no client waits for another.
    """

    BARRIER = "barrier"
    OVERLAPPED = "overlapped"
    ASYNCHRONOUS = "asynchronous"

    @classmethod
    def _missing_(cls, value: object) -> None:
        raise ValueError(f"timing must be one of {', '.join(t.value for t in cls)}, got {value!r}")

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """The guarantees that do not hold: an asynchronous cohort is the clients that arrive."""
        if self is not Timing.ASYNCHRONOUS:
            return frozenset()
        return frozenset({Guarantee.BARRIER, Guarantee.FULL_PARTICIPATION})


class Switches(NamedTuple):
    """What a component says of itself in one member, since any other new name may be a user's own.

    waits: Whether each round needs the result of the one before, so that no message travels while
        clients compute. None leaves that to `timing`.
    takes_gradients: Whether a mixing receives the clients' negative gradients in place of changes.
        Their shared parameters then take no step, and `Round.weights` are their shares of the
        targets that count in the loss.
    """

    waits: bool | None = None
    takes_gradients: bool = False


class Round(NamedTuple):
    """Information about a round for the server half.

    round_index: Index of the round, or of the exchange if asynchronous, counted from 0.
    read: Models that the clients of the cohort received, [S, P].
    weights: Weights of the clients, which sum to 1, [S].
    fraction: S / K, the share of all clients that took part.
    lr: Mean local step size of the round, [].
    steps: Number of local steps of each client, [S].
    step_sums: Distance that a constant direction of 1 moves each client, [S]: for SGD the sum of
        step sizes, with momentum that of `InnerOptimiser.effective`.
    lengths: The same with the proximal term of the method, [S], where clients have measured it in
        loops of their own; else ().
    seed: Seed of the run, for draws of the server.
    scale: Factor of the mixed move. It is 1 unless the sampling states its chances.
    staleness: Steps of the server since each client read its model, [S].
    losses: Loss of the model that each client received on all of its training examples, [S], where
        the mixing `reads_losses`; else ().
    choices: Row of the anchor that each client has chosen, [S], where `clients_choose`; else ().
    own: Change of the server's own model after the same local steps, [P]; () unless the mixing
        `learns_from` examples.
    clip_norm: Largest norm of the mean gradient where the mixing `takes_gradients`; None for any.
    batch_sizes: Examples in a mini-batch of each client, [S]; () in loops of their own.
    """

    round_index: int
    read: Tensor
    weights: Tensor
    fraction: float
    lr: Tensor
    steps: Tensor
    step_sums: Tensor
    lengths: Tree = ()
    seed: int = 0
    scale: float = 1.0
    staleness: Tree = ()
    losses: Tree = ()
    own: Tree = ()
    choices: Tree = ()
    clip_norm: float | None = None
    batch_sizes: Tree = ()


class Updates(NamedTuple):
    """Everything that the server reads of a cohort, every tensor [S, ...].

    changes: Decoded messages: the changes of the clients' public copies, [S, P].
    inner: Reports of the inner optimisers; () where there are none.
    correction: Reports of the corrections.
    buffers: Buffers of the models, [S, B].
    """

    changes: Tensor
    inner: Tree = ()
    correction: Tree = ()
    buffers: Tree = ()


def _no_second_batch(point: Tensor) -> Tensor:
    """Raise ValueError: there is one mini-batch in a step."""
    raise ValueError(
        "view.second_gradient reads a second mini-batch, and each step draws one; set"
        " second_batch = True in the class of the companion"
    )


class View(NamedTuple):
    """Information about one client's round for a correction.

    start: Model that the client's round started from, [P].
    control: Broadcast of the server half.
    gradient: Function that returns the gradient at another point [P] on the step's mini-batch.
    lr: Size of the step, [].
    weight_decay: That of the optimiser, which adds its gradient at the model behind the correction.
    second_gradient: The same as `gradient` on a mini-batch that is independent of the step's, for a
        companion with `second_batch`.
    """

    start: Tensor
    control: Tree
    gradient: Callable[[Tensor], Tensor]
    lr: Tree = ()
    weight_decay: float = 0.0
    second_gradient: Callable[[Tensor], Tensor] = _no_second_batch
