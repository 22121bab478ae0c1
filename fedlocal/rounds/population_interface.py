"""Interface of a run's clients: in this process (`population.py`) or on Flower's nodes."""

from abc import ABC, abstractmethod
from contextlib import AbstractContextManager
from typing import Any, Protocol

from torch import Tensor

from fedlocal.objective.gradients import LocalParts
from fedlocal.rounds.evaluations.scoring import ClientScore
from fedlocal.rounds.ledger import Ledger
from fedlocal.rounds.run_state import Answers, RoundPlan, RunState
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.vectors.trees import Tree

# `Simulation`, which holds the population and therefore cannot be imported here.


class Population[Run](Protocol):
    """Interface through which the server trains and evaluates the clients of a run.

    It hides whether the clients are simulated in this process or run on other machines.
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
    def count_evaluation_bytes(self, done: int, every: int) -> AbstractContextManager[None]:
        """Return a context that attributes the exchanged bytes to an evaluation.

        Args:
            done: Number of finished rounds.
            every: Number of rounds between evaluations.
        """
