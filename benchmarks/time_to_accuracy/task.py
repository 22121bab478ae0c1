"""The data and the model that all methods share, and the interface by which they are measured."""

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torchvision.datasets import MNIST

from benchmarks.time_to_accuracy.protocol import EVALUATION_STEPS, VALIDATION_SIZE, WIDTH

Examples = tuple[Tensor, Tensor]


class Data(NamedTuple):
    """The two clients of each partition, and the held-out sets."""

    clients: dict[str, list[Examples]]
    validation: Examples
    test: Examples


class Arrival(NamedTuple):
    """The first evaluation that meets the target. The last training loss identifies the run."""

    steps: int
    loss: float


class Timing(NamedTuple):
    """A run without evaluations, from the creation of its model to the end of its last round.

    Attributes:
        round_ends: Seconds until the end of each round.
        nbytes: Bytes on the link.
        loss: The last training loss.
        predicted: Seconds on a fitted clock, if there is one.
        start: The part of `seconds` that a clock omits by design: the setup, and the first round's
            time beyond its prediction.
    """

    round_ends: list[float]
    nbytes: int
    loss: float
    predicted: float | None = None
    start: float | None = None

    @property
    def seconds(self) -> float:
        """The duration of the run."""
        return self.round_ends[-1]


@dataclass
class Training(ABC):
    """One trial of a method with one seed. Both ranks call its methods together."""

    method: str
    trial: dict[str, Any]
    clients: list[Examples]
    seed: int

    @property
    def period(self) -> int:
        """Steps of a round."""
        return self.trial.get("period", 1)

    @property
    def evaluation_steps(self) -> int:
        """Steps between two evaluations."""
        return max(EVALUATION_STEPS, self.period)

    def create_model(self) -> nn.Module:
        """Return the initial model of this seed."""
        torch.manual_seed(self.seed)
        return nn.Sequential(nn.Linear(784, WIDTH), nn.ReLU(), nn.Linear(WIDTH, 10))

    @abstractmethod
    def train_to_target(self, held_out: Examples) -> Arrival | None:
        """Train with evaluations; return None if the target is not reached."""

    @abstractmethod
    def time_rounds(self, rounds: int) -> Timing:
        """Train again from the start, without evaluations."""


def load_data(root: str) -> Data:
    """Read MNIST from torchvision's folder, with pixels in [0, 1]."""

    def read(train: bool) -> Examples:
        dataset = MNIST(root, train)
        return dataset.data.flatten(1) / 255, dataset.targets

    images, labels = read(train=True)
    x, validation_x = images.tensor_split([-VALIDATION_SIZE])
    y, validation_y = labels.tensor_split([-VALIDATION_SIZE])
    order = torch.randperm(len(y), generator=torch.Generator().manual_seed(0))
    shares = {"IID": order.chunk(2), "non-IID": (y < 5, y >= 5)}
    clients = {name: [(x[rows], y[rows]) for rows in both] for name, both in shares.items()}
    return Data(clients, (validation_x, validation_y), read(train=False))
