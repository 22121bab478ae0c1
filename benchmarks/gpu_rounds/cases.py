"""Workloads of federated papers, on random examples."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal import models

MNIST, CIFAR = (1, 28, 28), (3, 32, 32)
CLASSES, TOKENS = 10, 65
LEARNING_RATE = 0.01


class Case(NamedTuple):
    """A model and a round, in which every client takes one pass over its examples.

    Attributes:
        shape: Shape of an input; one axis holds tokens.
        steps: Local steps of a client, or their mean if the sizes are unequal.
        concentration: Parameter of the Dirichlet distribution of sizes; None gives equal sizes.
    """

    create_model: Callable[[], nn.Module]
    shape: tuple[int, ...]
    clients: int
    steps: int
    batch: int
    target_shape: tuple[int, ...] = ()
    has_convolutions: bool = True
    concentration: float | None = None


class Task(NamedTuple):
    """A case with its initial model and the examples of all clients, one client after another."""

    name: str
    case: Case
    model: nn.Module
    x: Tensor
    y: Tensor
    sizes: list[int]
    device: torch.device


# A contender calls this after each round, with how it trained and a function for the global model.
AfterRound = Callable[[str, Callable[[], nn.Module]], None]

_Dense = partial(Case, has_convolutions=False)
CASES = {
    "mlp": _Dense(partial(models.mlp, MNIST, CLASSES, [200, 200]), MNIST, 10, 60, 10),
    "cnn": Case(partial(models.cnn, MNIST, CLASSES), MNIST, 10, 50, 10),
    "lenet5": Case(partial(models.lenet5, CIFAR, CLASSES), CIFAR, 10, 80, 64),
    "pfl": Case(partial(models.dropout_cnn, CIFAR, CLASSES, variant="pfl"), CIFAR, 50, 5, 10),
    "resnet20": Case(partial(models.resnet20_gn, CIFAR, CLASSES), CIFAR, 10, 20, 32),
    "resnet18": Case(partial(models.resnet18_gn, CIFAR, CLASSES), CIFAR, 10, 20, 50),
    "resnet18_bn": Case(partial(models.torchvision, CIFAR, CLASSES, "resnet18"), CIFAR, 10, 20, 32),
    "gpt": _Dense(partial(models.gpt, (128,), TOKENS, TOKENS, "mini"), (128,), 8, 20, 8, (128,)),
    "lstm": _Dense(partial(models.char_lstm, (80,), TOKENS, TOKENS), (80,), 10, 10, 10),
}
CASES |= {
    f"{name}_unequal": CASES[name]._replace(concentration=1.0) for name in ("cnn", "resnet18")
}


def create_task(name: str, is_tiny: bool, device: torch.device) -> Task:
    """Return a case's task, which is the same in every process. Its tensors are on the host."""
    case = CASES[name]._replace(clients=5, steps=2, batch=4) if is_tiny else CASES[name]
    torch.manual_seed(0)
    sizes = _draw_sizes(case)
    shape, target_shape = (sum(sizes), *case.shape), (sum(sizes), *case.target_shape)
    if len(case.shape) == 1:
        x, y = torch.randint(TOKENS, shape), torch.randint(TOKENS, target_shape)
    else:
        x, y = torch.randn(shape), torch.randint(CLASSES, target_shape)
    return Task(name, case, case.create_model(), x, y, sizes, device)


def _draw_sizes(case: Case) -> list[int]:
    if case.concentration is None:
        return [case.steps * case.batch] * case.clients
    generator = np.random.default_rng(0)
    shares = generator.dirichlet([case.concentration] * case.clients)
    # Each client has at least one batch.
    further = generator.multinomial(case.clients * (case.steps - 1) * case.batch, shares)
    return (case.batch + further).tolist()
