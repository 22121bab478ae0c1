"""Hooks that keep tensors, containers and modules between rounds."""

from collections import Counter, deque
from copy import deepcopy

import numpy as np
import torch
from torch import nn
from torch.nn import functional as F

from tests.differential.idioms.parts import (
    NORMALIZED,
    KeptOptimizer,
    start_round,
)
from tests.differential.plain_loop import take_steps


class PreviousModel:
    """Each round replaces a module of the state with a new copy."""

    def setup_client(self, client):
        client.state["previous"] = deepcopy(client.model)

    def train(self, client, message):
        model, previous = client.model, client.state["previous"]
        take_steps(
            client,
            start_round(client, message),
            lambda x: F.mse_loss(model(x), previous(x).detach()),
        )
        client.state["previous"] = deepcopy(model)
        return model.state_dict()


class NumpyMixingWeight:
    def setup_client(self, client):
        client.state.update(share=0.5, personal=deepcopy(client.model.head))

    def train(self, client, message):
        reply, state = super().train(client, message), client.state
        personal, shared = state["personal"].weight, client.model.head.weight
        slope = ((personal - shared) * shared.grad).sum().item()
        state["share"] = np.clip(state["share"] - slope, 0, 1)
        personal.data = state["share"] * personal + (1 - state["share"]) * shared
        return reply


class LabelCounter:
    def setup_client(self, client):
        batches = client.batches(all_examples=True)
        client.state["labels"] = Counter(label for _, y in batches for label in y.tolist() if label)

    def train(self, client, message):
        message["head.bias"] += torch.tensor([client.state["labels"][c] / 64 for c in range(3)])
        return super().train(client, message)


class TrainedOffset:
    """A parameter outside the model, and a running mean that is detached in place."""

    def setup_client(self, client):
        offset = nn.Parameter(torch.ones(8).double())
        optimizer = torch.optim.SGD([offset, *client.model.parameters()], self.lr, 0.5)
        client.state.update(offset=offset, optimizer=optimizer, mean=torch.zeros(8).double())

    def train(self, client, message):
        state = client.state

        def penalize(x):
            state["mean"] = (state["mean"] + client.model.stem(x).mean(0)) / 2
            return F.mse_loss(state["mean"], state["offset"])

        client.model.load_state_dict(message)
        take_steps(client, state["optimizer"], penalize, lambda: state["mean"].detach_())
        return client.model.state_dict()


class LateTrainedTensor:
    """The first round creates a tensor that later rounds continue to train."""

    def train(self, client, message):
        if "target" not in client.state:
            client.state["target"] = torch.ones(3).double().requires_grad_()
        target = client.state["target"]
        optimizer = start_round(client, message, target)
        take_steps(client, optimizer, lambda x: (client.model(x) - target).square().mean())
        return client.model.state_dict()


class MovingAverageTeacher:
    settings = NORMALIZED

    def setup_client(self, client):
        client.state["teacher"] = deepcopy(client.model).eval().requires_grad_(False)

    def train(self, client, message):
        model, teacher = client.model, client.state["teacher"]
        take_steps(client, start_round(client, message), lambda x: F.mse_loss(model(x), teacher(x)))
        reply = model.state_dict()
        for name, value in teacher.state_dict().items():
            value.copy_(value.lerp(reply[name], 0.3) if value.is_floating_point() else reply[name])
        return reply


class ServerMoments:
    """The server updates its state and its model through `.data`."""

    def setup_server(self, server):
        server.state.update({k: torch.ones_like(p) for k, p in server.model.named_parameters()})

    def aggregate(self, server, replies):
        for _, reply in replies:
            for name, parameter in server.model.named_parameters():
                change, moment = reply[name] - parameter, server.state[name]
                moment.data = moment + change**2
                parameter.data = parameter.data + change / (2 * moment.sqrt())


class GradientWindow(KeptOptimizer):
    def end_step(self, client):
        window = client.state.setdefault("window", deque(maxlen=3))
        window.append(client.model.head.bias.grad.data)
        client.model.head.bias.data -= sum(window) / 10


class _Shadow:
    def __init__(self, parameter):
        self.value = parameter.detach().clone()


class PlainHelperObject(KeptOptimizer):
    def setup_client(self, client):
        super().setup_client(client)
        client.state["shadow"] = _Shadow(client.model.head.bias)

    def end_step(self, client):
        bias = client.model.head.bias.data
        bias.copy_(client.state["shadow"].value.lerp_(bias, 0.5))


class ParameterReferences:
    """The client reads and writes its model through a dict of the parameters."""

    def setup_client(self, client):
        client.state["weights"] = dict(client.model.named_parameters())

    def train(self, client, message):
        weights = client.state["weights"]
        for name, parameter in weights.items():
            parameter.data = message[name].clone()
        take_steps(client, torch.optim.SGD(client.model.parameters(), self.lr))
        return {name: parameter.data for name, parameter in weights.items()}


class LiveStateDict:
    """The server writes to its model through a `state_dict` that it took once."""

    def setup_server(self, server):
        server.state["weights"] = server.model.state_dict()

    def aggregate(self, server, replies):
        for _, reply in replies:
            for name, value in server.state["weights"].items():
                value.lerp_(reply[name], 0.3)
