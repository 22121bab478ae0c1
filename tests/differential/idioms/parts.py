"""The network and the base classes that the idioms share."""

from collections import OrderedDict

import torch
from torch import nn

from tests.differential.plain_loop import take_steps

FLOAT32 = {"dtype": torch.float32}


def build_network(create_layer=nn.Identity):
    layers = {"stem": nn.Linear(6, 8), "layer": create_layer(), "act": nn.Tanh()}
    return nn.Sequential(OrderedDict(layers, head=nn.Linear(8, 3)))


NORMALIZED = {"build": lambda: build_network(lambda: nn.BatchNorm1d(8))}


class Dense(nn.Linear):
    """A linear layer of width 8 with the given buffers."""

    def __init__(self, **buffers):
        super().__init__(8, 8)
        for name, value in buffers.items():
            self.register_buffer(name, value)


class KeptOptimizer:
    """Hooks that keep each client's optimizer, and step its scheduler if the state has one."""

    def create_optimizer(self, model):
        return torch.optim.SGD(model.parameters(), self.lr, momentum=0.8)

    def create_scheduler(self, optimizer):
        return None

    def setup_client(self, client):
        optimizer = self.create_optimizer(client.model)
        client.state.update(optimizer=optimizer, scheduler=self.create_scheduler(optimizer))

    def train(self, client, message):
        client.model.load_state_dict(message)
        take_steps(client, client.state["optimizer"], after_step=lambda: self.end_step(client))
        return client.model.state_dict()

    def end_step(self, client):
        if client.state["scheduler"]:
            client.state["scheduler"].step()


def start_round(client, message, *more_parameters):
    """Load the global model, and return a new optimizer."""
    client.model.load_state_dict(message)
    return torch.optim.SGD([*client.model.parameters(), *more_parameters], 0.1)


def create_linear(inputs, outputs):
    """Return a layer whose weights do not depend on how a hook is seeded."""
    with torch.random.fork_rng():
        torch.manual_seed(1)
        return nn.Linear(inputs, outputs).double()
