"""The interfaces of a round: the run's setup, its runtime, and its population of clients."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Sized
from contextlib import AbstractContextManager
from functools import cached_property
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.objective.gradients import Batch, FullBatch, Gradients, LocalParts
from fedlocal.rounds.client.client import Client
from fedlocal.rounds.client.monitors import MutationMonitor, TraceStatus
from fedlocal.rounds.evaluations.scoring import ClientScore
from fedlocal.rounds.ledger import Ledger
from fedlocal.rounds.messages.formats import MessageFormats
from fedlocal.rounds.run_state import (
    Answers,
    Broadcast,
    ClientState,
    LocalState,
    PaddedWork,
    RoundPlan,
    RunState,
    Upload,
)
from fedlocal.slots import Strategy
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.vectors.trees import Tree

# Examples of each client per part of a full gradient; bounds the memory.
FULL_BATCH_CHUNK_SIZE = 512


class RoundSetup(Protocol):
    """The constants of a run that the exchange of uploads and the server's step read.

    This is the part of `Simulation` that needs neither data nor a loss; see there for the members.
    A user's own training loop provides it too, and so shares the code of a round.
    """

    @property
    def strategy(self) -> Strategy: ...
    @cached_property
    def watch(self) -> MutationMonitor: ...
    @cached_property
    def messages(self) -> MessageFormats: ...
    @property
    def start(self) -> Tensor: ...
    @property
    def seed(self) -> int: ...
    @property
    def clients(self) -> Sized: ...
    @property
    def population(self) -> object: ...
    @property
    def participation(self) -> float: ...
    @property
    def personal_steps(self) -> int: ...
    @property
    def extensions(self) -> tuple[Any, ...]: ...
    @cached_property
    def weight_counts(self) -> FloatArray: ...
    @cached_property
    def widths(self) -> IntArray: ...
    def once[Value](self, function: Callable[[Any], Value]) -> Value: ...
    def compute_learning_rates(self, plan: RoundPlan) -> FloatArray: ...
    def compute_start_models(
        self, received: Tensor, members: IntArray, round_index: int
    ) -> Tensor: ...


class CohortWork(NamedTuple):
    """The inputs of S clients' local training in one round, all drawn or scheduled in advance.

    The clients may differ in batch size b_i and number of steps.

    Attributes:
        clients: Client ids, [S].
        steps: Number of local steps of each client, [S].
        rates: Learning rates, [S, max steps]; clients with fewer steps use the first ones.
        indices: Example indices of each client's mini-batches, [steps_i, b_i]; interleaved if a
            step draws two mini-batches (`Batch.take_half`).
        noise: Uniform random numbers of the compressor, [S, n], on the device.
        full_batch: All examples of each client, [n_i], if the strategy reads them; else empty.
        draws: Random augmentation parameters of each client's examples (`Batch.draws`),
            [steps_i, b_i, n]; empty if batches have none.
        keys: Seeds of the model's random numbers, [S, max steps]; empty if it draws none.
        full_keys: Seeds of the model's random numbers for the full-batch gradient, [S, 1].
        drawn: Actual and expected size of each Poisson-sampled batch, [steps_i, 2]; else empty.
            With a secret key, a third column has the second key of each step's noise.
        personal_steps: Number of initial steps that train the personal parameters only.
        is_last: Whether this is the run's last round.
        label_counts: Number of examples per class, [S, C], if the loss takes a `LossContext`; else
            ().
    """

    clients: IntArray
    steps: IntArray
    rates: NDArray[np.float64]
    indices: list[IntArray]
    noise: Tensor
    full_batch: list[IntArray]
    draws: list[IntArray]
    keys: IntArray
    full_keys: IntArray
    drawn: list[IntArray]
    personal_steps: int = 0
    is_last: bool = False
    label_counts: Tree = ()


class RunSize(NamedTuple):
    """The approximate amount of work in a run, from which a runtime chooses how to execute it.

    It follows from the configuration alone, so that a repeated or resumed run makes the same
    choice.

    Attributes:
        steps: Number of local steps of a client in all rounds.
        clients: Number of clients in a cohort.
        round_steps: Number of local steps of a client in one round.
        batch: Number of examples in a mini-batch.
    """

    steps: int
    clients: int
    round_steps: int = 1
    batch: int = 1


class ClientProtocol(Protocol):
    """Interface of one client's round: receive the broadcast, take local steps, build the upload.

    `Client` implements it on the tensors of a single client. A `Runner` calls it for each client of
    a cohort, in a loop or vectorized.
    """

    @property
    def gradients(self) -> Gradients:
        """Gradient functions of the objective."""
        ...

    def keeps_model(self, state: Tree) -> bool:
        """Return whether the client derives its model from its state and the broadcast."""
        ...

    def parts(self, state: Tree, broadcast: Broadcast) -> LocalParts:
        """Return the client's personal parameters and buffers at the start of a round."""
        ...

    def begin(self, state: Tree, broadcast: Broadcast, work: PaddedWork) -> tuple[Tree, LocalState]:
        """Receive the broadcast; return the constants and initial variables of the local steps."""
        ...

    def step(
        self, local: LocalState, at_start: Tree, batch: Batch, control: Tree, lr: Tensor
    ) -> LocalState:
        """Take one local step."""
        ...

    def end(
        self, state: Tree, at_start: Tree, local: LocalState, control: Tree, work: PaddedWork
    ) -> tuple[ClientState, Upload]:
        """Return the next state and the upload."""
        ...


class Runner(Protocol):
    """Executes the local training of one run's cohorts, round after round."""

    @property
    def about(self) -> str:
        """Description of the execution; empty before the first cohort."""
        ...

    def stop_tracing(self, reason: str) -> None:
        """Call the user's code in every step from now on, since a value that it reads has changed.

        Args:
            reason: What has changed, for `about`.
        """
        ...

    def run(
        self, states: ClientState, broadcast: Broadcast, plan: CohortWork
    ) -> tuple[ClientState, Upload]:
        """Return the cohort's next states and uploads; all tensors are [S, ...].

        No argument is changed.
        """
        ...

    def gradients(
        self, models: Tensor, parts: LocalParts, examples: list[IntArray], keys: IntArray
    ) -> Tensor:
        """Return each client's gradient over its examples, [S, P].

        Args:
            models: Points of the gradients, [S, P].
            parts: Personal parameters and buffers of the models, every tensor [S, ...].
            examples: Examples of each client, [n_i].
            keys: Keys of the models' random numbers, [S, 1]; empty where they draw none.
        """
        ...


class TrainedGroup(NamedTuple):
    """The training results of a group of clients within a cohort.

    Attributes:
        rows: The clients' indices in the cohort, [G].
        states: Their next states, every tensor [G, ...].
        uploads: Their uploads, every tensor [G, ...].
        noise: Uniform random numbers with which the uploads were encoded, [G, n].
    """

    rows: IntArray
    states: ClientState
    uploads: Upload
    noise: Tensor


class GroupRunner(ABC):
    """Interface of a `Runner` that yields a round's training results a group of clients at a time.

    A large cohort's states and uploads then need not all be in memory at once.
    """

    @abstractmethod
    def trained_groups(
        self, states: Tree, broadcast: Broadcast, plan: CohortWork
    ) -> Generator[TrainedGroup]:
        """Train a cohort and yield each group's results, most local steps first where possible.

        `states` and `plan.noise` may be `LazyRows`. No argument is changed.
        """


def argsort_by_most_steps(steps: IntArray) -> IntArray:
    """Return the indices that sort clients by decreasing number of local steps; ties keep order."""
    return np.argsort(-steps, kind="stable")


class Runtime(Protocol):
    """Interface of an execution backend for local training, such as a loop over clients or vmap.

    It builds the `Runner` that trains the sampled clients in each round of a run.
    """

    def runner(self, client: Client, ahead: RunSize, status: TraceStatus) -> Runner:
        """Build the runner that trains one run's cohorts.

        `ahead` is the run's expected size, and `status` says whether its steps may be traced.
        """
        ...


def build_shared_step_mask(plan: CohortWork, steps: int, like: Tensor) -> Tensor:
    """Return a boolean mask [steps] of the local steps that train the shared parameters.

    The first `plan.personal_steps` steps train only the personal parameters, and are False. The
    mask is on the device of `like`.
    """
    return torch.arange(steps, device=like.device) >= plan.personal_steps


def build_chunked_full_batch(
    example_indices: list[IntArray], keys: IntArray, like: Tensor, can_pad: Callable[[], bool]
) -> FullBatch:
    """Arrange all examples of S clients in equal chunks, for a full-batch gradient or loss.

    The chunks are evaluated one after another to bound memory. A model that draws random numbers
    always gets a single chunk.

    Args:
        example_indices: Example indices of each client, [n_i].
        keys: Seeds of the models' random numbers, as for dropout, [S, 1]; empty if they draw none.
        like: A tensor on the device of the result.
        can_pad: Returns whether the model allows its batches to be split and padded. If not, there
            is a single chunk, and all clients must hold equally many examples.

    Returns:
        The example indices in C chunks of size B, [S, C, B]; the mask of real examples, [S, C, B],
        or () without padding; and the seeds, [S], or () without any.
    """
    longest = max(map(len, example_indices))
    num_parts = -(-longest // FULL_BATCH_CHUNK_SIZE)
    if num_parts > 1 and (keys.size or not can_pad()):
        # Random numbers are drawn for a whole batch, whose parts would have others.
        num_parts = 1
    part_size = -(-longest // num_parts)
    indices = np.zeros((len(example_indices), num_parts * part_size), dtype=np.int64)
    for row, client_examples in zip(indices, example_indices, strict=True):
        row[: len(client_examples)] = client_examples
    counts = np.array([len(client_examples) for client_examples in example_indices])
    key = torch.from_numpy(keys[:, 0].copy()).to(like.device) if keys.size else ()
    shaped = torch.from_numpy(indices.reshape(-1, num_parts, part_size)).to(like.device)
    if (counts == num_parts * part_size).all():
        return FullBatch(shaped, (), key)
    is_real = np.arange(num_parts * part_size) < counts[:, None]
    mask = torch.from_numpy(is_real.reshape(-1, num_parts, part_size)).to(like.device)
    return FullBatch(shaped, mask, key)


class Population[Run](Protocol):
    """Interface through which the server trains and evaluates the clients of a run.

    It hides whether the clients are simulated in this process or run on other machines. `Run` is
    `Simulation`, which holds the population and therefore cannot be imported here.
    """

    def init(self, sim: Run) -> Tree:
        """Return the state before the first round."""
        ...

    def train(self, sim: Run, state: RunState, plan: RoundPlan) -> tuple[Tree, Answers]:
        """Train the cohort from the broadcast; return the population's state and the replies."""
        ...

    def revert(self, clients: Tree, before: Tree, ids: IntArray) -> Tree:
        """Undo a round for the clients `ids`, and return the population's state.

        Args:
            clients: State after the round.
            before: State before it.
            ids: The clients whose states are restored from `before`.
        """
        ...

    def compute_gradients(
        self, sim: Run, state: RunState, plan: RoundPlan
    ) -> tuple[IntArray, Tensor]:
        """Return the replying clients' ids, [S], and full gradients at the global model, [S, P]."""
        ...

    def compute_losses(self, sim: Run, state: RunState, ids: IntArray) -> FloatArray:
        """Return each client's training loss at the model that the client would receive, [D]."""
        ...

    def collect_models(self, sim: Run, state: RunState) -> Tensor:
        """Return each client's model after the last synchronization, [K, P]."""
        ...

    def collect_personal_parts(self, sim: Run, state: RunState) -> LocalParts | None:
        """Return the clients' personal model parts, every tensor [K, ...]; None if remote.

        Large parts are `LazyRows`, so read them with `take`.
        """
        ...

    def compute_scores(self, sim: Run, state: RunState, ids: IntArray) -> dict[int, ClientScore]:
        """Evaluate clients on their own test examples; those that do not answer are missing."""
        ...


class SitePopulation(ABC):
    """Interface of the clients on remote machines (sites), of a `Strategy` or of a `Method`."""

    @property
    @abstractmethod
    def node_devices(self) -> tuple[str, ...]:
        """The device that each site has reported, [W]."""

    @abstractmethod
    def get_site_names(self, sim: Any) -> tuple[str, ...] | None:
        """Return the name of each client's site, [K]; None if the sites have only numbers."""

    @abstractmethod
    def summarize_sites(self, sim: Any, ledger: Ledger) -> dict[str, Any]:
        """Return entries that complete or replace those of the run's summary."""

    @abstractmethod
    def save_states(self, sim: Any, state: Any) -> AbstractContextManager[None]:
        """Return a context in which the sites' files have this state and the last checkpoint's."""

    @abstractmethod
    def count_evaluation_bytes(self, done: int, every: int) -> AbstractContextManager[None]:
        """Return a context that attributes the exchanged bytes to an evaluation.

        Args:
            done: Number of finished rounds.
            every: Number of rounds between evaluations.
        """
