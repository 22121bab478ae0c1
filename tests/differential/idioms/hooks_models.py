"""Hooks that change the structure or the settings of the client's model."""

import torch
from torch import nn
from torch.nn.utils import (
    prune,
)
from torch.optim import swa_utils

from tests.differential.idioms.parts import (
    NORMALIZED,
    KeptOptimizer,
    create_linear,
    start_round,
)
from tests.differential.plain_loop import take_steps


class FrozenHead:
    def setup_client(self, client):
        client.model.head.requires_grad_(False)


class ReplacedActivation:
    def setup_client(self, client):
        client.model.act = nn.LeakyReLU(client.id / 4)


class ForwardHook:
    def setup_client(self, client):
        client.model.stem.register_forward_hook(lambda module, inputs, output: output / 2)


class GradientHook:
    def setup_client(self, client):
        factor = 1 / (2 + client.id)
        client.model.stem.weight.register_hook(lambda gradient: factor * gradient)


class AlternatingFreeze:
    def setup_client(self, client):
        for name in ("head", "stem"):
            client.state[name] = torch.optim.SGD(getattr(client.model, name).parameters(), 0.1, 0.5)

    def train(self, client, message):
        client.model.load_state_dict(message)
        for name, optimizer in client.state.items():
            client.model.requires_grad_(False)
            getattr(client.model, name).requires_grad_(True)
            take_steps(client, optimizer)
        return client.model.state_dict()


class NormalizationOnly(KeptOptimizer):
    settings = NORMALIZED

    def create_optimizer(self, model):
        for name, parameter in model.named_parameters():
            parameter.requires_grad = name.startswith("layer")
        return torch.optim.Adam(model.layer.parameters(), 0.01)

    def end_step(self, client):
        client.state["norm"] = nn.utils.clip_grad_norm_(client.model.parameters(), 1.0)


class PausedStatistics:
    """A second forward pass runs with BatchNorm's momentum at zero, until the next step."""

    settings = NORMALIZED

    def train(self, client, message):
        optimizer, norm = start_round(client, message), client.model.layer
        for x, y in client.batches():
            optimizer.zero_grad()
            norm.momentum = getattr(norm, "usual_momentum", norm.momentum)
            client.loss(client.model(x), y).backward()
            norm.usual_momentum, norm.momentum = norm.momentum, 0
            client.loss(client.model(x + 0.1), y).backward()
            optimizer.step()
        return client.model.state_dict()


class FeaturesInState:
    """A forward hook appends to a list that the state holds too."""

    def setup_client(self, client):
        features = client.state["features"] = []
        client.model.act.register_forward_hook(lambda _, __, output: features.append(output))

    def train(self, client, message):
        features = client.state["features"]
        take_steps(client, start_round(client, message), lambda x: features.pop().square().mean())
        return client.model.state_dict()


class PrunedInSetup:
    def setup_server(self, server):
        prune.l1_unstructured(server.model.stem, "weight", 0.5)

    setup_client = setup_server


class AdapterInSetup:
    def setup_server(self, server):
        server.model.stem = nn.Sequential(
            server.model.stem.requires_grad_(False), create_linear(8, 8)
        )

    setup_client = setup_server


class ForwardPatchedInSetup:
    def setup_client(self, client):
        original, temperature = client.model.head.forward, 1 + client.id
        client.model.head.forward = lambda x: original(x) / temperature


class BufferRegisteredInTrain:
    """Elastic weight consolidation keeps the previous round's weights in a new buffer."""

    def train(self, client, message):
        head = client.model.head
        previous = getattr(head, "previous", head.weight.detach())
        take_steps(
            client, start_round(client, message), lambda x: (head.weight - previous).square().sum()
        )
        head.register_buffer("previous", head.weight.detach().clone(), persistent=False)
        return client.model.state_dict()


class FrozenInOneRound:
    """The second round freezes a layer for the rest of the run."""

    def train(self, client, message):
        if client.round == 2:
            client.model.stem.requires_grad_(False)
        return super().train(client, message)


class RecalibratedStatistics:
    settings = NORMALIZED

    def setup_client(self, client):
        client.state["average"] = swa_utils.AveragedModel(client.model)

    def train(self, client, message):
        super().train(client, message)
        client.state["average"].update_parameters(client.model)
        swa_utils.update_bn(client.batches(all_examples=True), client.state["average"])
        return client.state["average"].module.state_dict()
