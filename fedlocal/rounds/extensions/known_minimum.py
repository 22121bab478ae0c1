"""The column `distance_to_minimum`, for a problem whose minimizer is known."""

from dataclasses import dataclass

from fedlocal.data.dataset import Dataset
from fedlocal.rounds.evaluations.evaluated_model import compute_consensus_model
from fedlocal.rounds.extensions.base import Extension, Outcome
from fedlocal.rounds.simulation import Simulation

DISTANCE = "distance_to_minimum"


@dataclass(frozen=True, repr=False)
class KnownMinimum(Extension):
    """Reports the Euclidean distance from the evaluated model to a problem's known minimizer.

    The metric column is `distance_to_minimum`.

    Attributes:
        problem: The run's dataset, whose `optimum` holds the minimizing parameters.
    """

    problem: Dataset

    def __repr__(self) -> str:
        """Name the problem without its examples."""
        return f"KnownMinimum({self.problem.name})"

    def check(self, sim: Simulation) -> None:
        problem = self.problem
        x = sim.objective.x
        y = sim.objective.y
        known = problem.optimum is not None and problem.optimum.shape == sim.start.shape
        if not (known and problem.x_train.to(x).equal(x) and problem.y_train.to(y).equal(y)):
            raise ValueError(
                f"{self} has no minimizer for this run's data and model; give it the same dataset,"
                " and use model=linear"
            )

    def columns(self, sim: Simulation) -> dict[str, bool | None]:
        return {DISTANCE: False}

    def measure(self, sim: Simulation, now: Outcome, due: bool) -> dict[str, float | None]:
        if not due or self.problem.optimum is None:
            return {}
        x = compute_consensus_model(sim, now.after)
        return {DISTANCE: float((x.cpu().double() - self.problem.optimum).norm())}
