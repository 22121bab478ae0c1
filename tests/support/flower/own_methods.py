"""Methods and models as a user would write them. A deployment's test sends this file as its app."""

import random
from dataclasses import dataclass
from math import prod

import numpy as np
import torch
from torch import nn

import fedlocal


def create_net(input_shape, num_outputs, width=4):
    """Return a model with running statistics and dropout."""
    hidden = nn.Linear(prod(input_shape), width), nn.BatchNorm1d(width), nn.Dropout(0.3)
    return nn.Sequential(nn.Flatten(), *hidden, nn.Tanh(), nn.Linear(width, num_outputs))


def create_own_net(input_shape, num_outputs, client_id):
    return create_net(input_shape, num_outputs, width=3 + client_id)


class WithExtraState(nn.Sequential):
    def __init__(self, input_shape, num_outputs):
        super().__init__(nn.Linear(prod(input_shape), num_outputs))

    def get_extra_state(self):
        return {"version": 2}

    def set_extra_state(self, state):
        pass


def take_steps(client, optimizer):
    for x, y in client.batches():
        optimizer.zero_grad()
        loss = client.loss(client.model(x), y)
        loss.backward()
        optimizer.step()
        client.log(loss=loss)


class Plain(fedlocal.Method):
    """FedAvg, which keeps nothing on the clients."""


@dataclass
class Stateful(fedlocal.Method):
    """Optimizers and values in both states, and the random numbers of all three libraries."""

    mu: float = 0.01

    def setup_server(self, server):
        server.state["optimizer"] = torch.optim.SGD(server.model.parameters(), 1.0, momentum=0.5)

    def setup_client(self, client):
        client.state["optimizer"] = torch.optim.Adam(client.model.parameters(), lr=self.lr)
        client.state["draws"] = [torch.rand(())]

    def broadcast(self, server, client_id):
        return server.model.state_dict(), {client_id: random.random()}

    def train(self, client, message):
        weights, shifts = message
        client.model.load_state_dict(weights)
        take_steps(client, client.state["optimizer"])
        draws = client.state["draws"]
        draws.append(shifts[client.id] + random.random() + np.random.rand())
        client.log(visits=len(draws) - 1)
        with torch.no_grad():
            for parameter in client.model.parameters():
                parameter += self.mu * sum(draws) * torch.randn_like(parameter)
        return client.model.state_dict()

    def aggregate(self, server, replies):
        before = [parameter.detach().clone() for parameter in server.model.parameters()]
        super().aggregate(server, replies)
        for parameter, old in zip(server.model.parameters(), before, strict=True):
            parameter.grad = old - parameter.detach()
            parameter.data.copy_(old)
        server.state["optimizer"].step()


class Keeping(fedlocal.Method):
    """Clients keep their models and momentum, and share the bias of the last layer."""

    keeps_models = True

    def setup_client(self, client):
        parameters = client.model.parameters()
        client.state["optimizer"] = torch.optim.SGD(parameters, self.lr, momentum=0.9)

    def broadcast(self, server, client_id):
        return server.state.get("bias")

    def train(self, client, message):
        if message is not None:
            client.model[-1].bias.data.copy_(message)
        take_steps(client, client.state["optimizer"])
        return client.model[-1].bias

    def aggregate(self, server, replies):
        server.state["bias"] = torch.stack([bias for _, bias in replies]).mean(0)


class Beside(Keeping):
    """A global model besides the clients' own."""

    def setup_server(self, server):
        server.model = server.new_model(0)

    def aggregate(self, server, replies):
        super().aggregate(server, replies)
        server.model[-1].bias.data.copy_(server.state["bias"])


class Public(fedlocal.Method):
    """Clients and the server read the public inputs."""

    def train(self, client, message):
        client.log(at_client=client.public.sum())
        return super().train(client, message)

    def aggregate(self, server, replies):
        server.log(at_server=server.public.sum())
        super().aggregate(server, replies)


@dataclass
class Failing(Stateful):
    """Client 1 makes the mistake of the given name, with an error that quotes a private text."""

    mistake: str = "train"

    def setup_client(self, client):
        super().setup_client(client)
        if (self.mistake, client.id) == ("setup", 1):
            raise KeyError("patient Smith")

    def train(self, client, message):
        reply = super().train(client, message)
        if (client.id, client.round) != (1, 2):
            return reply
        if self.mistake == "train":
            error = ValueError("patient Smith")
            error.add_note("patient Smith")
            raise error
        if self.mistake == "reply":
            return {"patient Smith": {1}}
        if self.mistake == "diverge":
            return {name: tensor * torch.nan for name, tensor in reply.items()}
        return reply

    def evaluate(self, model, batches):
        if self.mistake == "evaluate":
            raise RuntimeError("patient Smith")
        return super().evaluate(model, batches)


def create_method(lr, period):
    return Plain(lr, period)
