"""Federated training with live PyTorch objects and full batches. It imports nothing of fedlocal.

Each client has its own model and state for the whole run. Only messages and replies are copied.
"""

from collections import deque
from collections.abc import Callable, Mapping
from copy import deepcopy
from dataclasses import dataclass, field
from numbers import Real
from types import SimpleNamespace

import numpy as np
import torch
from torch import nn
from torch.nn import functional as F


@dataclass(frozen=True)
class Case:
    """A training problem.

    Attributes:
        build: Returns a new model with three outputs.
        hooks: A mixin that replaces hooks of FedAvg.
        create_loss: Returns a new loss, or None for cross-entropy.
        shape: Shape of one input.
        sizes: Each client's number of examples. The default shares are exact binary fractions.
        sgd: Options of the clients' optimizer other than the learning rate.
    """

    build: Callable[[], nn.Module]
    hooks: type | None = None
    create_loss: Callable = lambda: None
    dtype: torch.dtype = torch.float64
    shape: tuple[int, ...] = (6,)
    sizes: tuple[int, ...] = (12, 6, 6)
    rounds: int = 4
    steps: int = 2
    lr: float = 0.1
    sgd: dict = field(default_factory=dict)
    seed: int = 0

    def create_model(self):
        with torch.random.fork_rng():
            torch.manual_seed(self.seed)
            model = self.build()
        # A cast would make complex parameters real.
        return model if self.dtype == torch.float32 else model.to(self.dtype)

    def draw_clients(self):
        rng = torch.Generator().manual_seed(self.seed)
        inputs = [torch.randn(size, *self.shape, generator=rng) for size in self.sizes]
        return [
            ((x + k / 4).to(self.dtype), (torch.arange(len(x)) + k) % 4 % 3)
            for k, x in enumerate(inputs)
        ]

    def apply_hooks(self, base, keeps_models):
        """Return a subclass of an implementation of FedAvg with the case's hooks."""
        bases = (self.hooks, base) if self.hooks else (base,)
        return type(bases[0].__name__, bases, {"keeps_models": keeps_models})


@dataclass
class FedAvg:
    lr: float
    sgd: dict

    def setup_server(self, server):
        """Leave the server's state empty."""

    def setup_client(self, client):
        """Leave the client's state empty."""

    def broadcast(self, server, client_id):
        return server.model.state_dict()

    def train(self, client, message):
        client.model.load_state_dict(message)
        take_steps(client, torch.optim.SGD(client.model.parameters(), self.lr, **self.sgd))
        return client.model.state_dict()

    def aggregate(self, server, replies):
        replies, state = dict(replies), server.model.state_dict()
        for name, first in replies[0].items():
            if isinstance(first, torch.Tensor):
                mean = average([widen(one[name]) for one in replies.values()], server.num_examples)
                is_whole = not (first.is_floating_point() or first.is_complex())
                state[name] = mean.round() if is_whole else mean
        server.model.load_state_dict(state)


def take_steps(client, optimizer, penalty=lambda x: 0, after_step=lambda: None):
    for x, y in client.batches():
        optimizer.zero_grad()
        loss = client.loss(client.model(x), y)
        (loss + penalty(x)).backward()
        optimizer.step()
        after_step()
        client.log(loss=loss.item())


def widen(tensor):
    return tensor.to(torch.promote_types(tensor.dtype, torch.float32))


def average(values, sizes):
    first, *rest = (one * float(size / sum(sizes)) for one, size in zip(values, sizes, strict=True))
    return sum(rest, first)


class Client:
    def __init__(self, case, number, examples):
        self.id, self.round, self.state, self.losses = number, 0, {}, []
        self.model, self.loss = case.create_model(), create_loss(case)
        self.examples, self.steps = examples, case.steps

    def batches(self, all_examples=False):
        return (deepcopy(self.examples) for _ in range(1 if all_examples else self.steps))

    def log(self, loss):
        self.losses.append(loss)


def create_loss(case):
    return case.create_loss() or (lambda output, y: F.cross_entropy(widen(output), y))


def run_plain_loop(case, keeps_models=False):
    """Return the final models, states and losses as named tensors."""
    method = case.apply_hooks(FedAvg, keeps_models)(case.lr, case.sgd)
    server = SimpleNamespace(model=case.create_model(), state={}, round=0, num_examples=case.sizes)
    clients = [Client(case, k, examples) for k, examples in enumerate(case.draw_clients())]
    method.setup_server(server)
    for client in clients:
        method.setup_client(client)
    for server.round in range(1, case.rounds + 1):
        replies = []
        for client in clients:
            client.round, client.losses = server.round, []
            client.model.train()
            reply = method.train(client, deepcopy(method.broadcast(server, client.id)))
            replies.append((client.id, deepcopy(reply)))
        method.aggregate(server, iter(replies))
    return collect_results(case, server, clients, keeps_models)


def collect_results(case, server, clients, keeps_models):
    models = [client.model for client in clients] if keeps_models else [server.model]
    for model in models:
        model.eval()
    states = [client.state for client in clients]
    tensors = flatten({"models": models, "server": server.state, "clients": states})
    if keeps_models:
        loss = average([score(case, one.model, *one.examples) for one in clients], case.sizes)
    else:
        loss = score(case, server.model, *map(torch.cat, zip(*case.draw_clients(), strict=True)))
    losses = {"train_loss": loss}
    if clients[0].losses:
        losses["local_loss"] = average([np.mean(one.losses) for one in clients], case.sizes)
    return tensors | flatten(losses)


@torch.no_grad()
def score(case, model, x, y):
    return create_loss(case)(model(x), y).item()


def flatten(value, path=""):
    """Return a copy of each tensor and number in nested containers and modules, by its path."""
    if isinstance(value, Real | np.ndarray):
        value = torch.tensor(value, dtype=torch.float64)
    if isinstance(value, torch.Tensor):
        dense = value.detach().to_dense()
        return {path: (torch.view_as_real(dense) if dense.is_complex() else dense).double().clone()}
    if isinstance(value, nn.Module):
        value = value.state_dict()
    if isinstance(value, list | tuple | deque):
        value = dict(enumerate(value))
    tensors = {}
    for key, part in value.items() if isinstance(value, Mapping) else ():
        tensors |= flatten(part, f"{path}/{key}")
    return tensors
