"""Hooks that use autograd, mixed precision and other contexts."""

from typing import ClassVar

import torch
from torch import nn
from torch.nn import functional as F

from tests.differential.idioms.parts import (
    FLOAT32,
    KeptOptimizer,
    create_linear,
    start_round,
)
from tests.differential.plain_loop import take_steps


class Autocast:
    settings = FLOAT32

    def train(self, client, message):
        optimizer = start_round(client, message)
        for x, y in client.batches():
            with torch.autocast("cpu", torch.bfloat16):
                loss = client.loss(client.model(x), y)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
        return client.model.state_dict()


class AutocastInAggregate:
    settings = FLOAT32

    def aggregate(self, server, replies):
        with torch.autocast("cpu", torch.bfloat16):
            super().aggregate(server, replies)


class InferenceModeInAggregate(KeptOptimizer):
    @torch.inference_mode()
    def aggregate(self, server, replies):
        super().aggregate(server, replies)


class Bfloat16Model:
    settings: ClassVar = {"dtype": torch.bfloat16}


class GradientPenalty:
    def train(self, client, message):
        def penalize(x):
            energy = client.model(x).logsumexp(1).mean()
            (slope,) = torch.autograd.grad(energy, client.model.head.weight, create_graph=True)
            return slope.square().sum()

        take_steps(client, start_round(client, message), penalize)
        return client.model.state_dict()


class Hypernetwork:
    """The server generates each client's last bias, and backpropagates the client's change."""

    def setup_server(self, server):
        generator = create_linear(3, 3)
        server.state.update(generator=generator, adam=torch.optim.Adam(generator.parameters()))

    def generate(self, server, client_id):
        return server.state["generator"](torch.eye(3).double()[client_id])

    def broadcast(self, server, client_id):
        return server.model.state_dict() | {"head.bias": self.generate(server, client_id).detach()}

    def aggregate(self, server, replies):
        for client_id, reply in replies:
            bias = self.generate(server, client_id)
            server.state["adam"].zero_grad()
            bias.backward(bias.detach() - reply["head.bias"])
            server.state["adam"].step()
            server.model.load_state_dict(reply)


class MutualDistillation:
    def setup_client(self, client):
        client.state["peer"] = create_linear(6, 3)

    def train(self, client, message):
        peer = client.state["peer"]
        optimizer = start_round(client, message, *peer.parameters())
        for x, y in client.batches():
            optimizer.zero_grad()
            outputs = client.model(x), peer(x)
            gap = F.mse_loss(*outputs)
            for output in outputs:
                (client.loss(output, y) + gap).backward(retain_graph=True)
            nn.utils.clip_grad_norm_(peer.parameters(), 0.2)
            optimizer.step()
        return client.model.state_dict()


class LossScaling:
    settings = FLOAT32
    batches_per_step = 1

    def setup_client(self, client):
        client.state.update(scaler=torch.amp.GradScaler("cpu", growth_interval=1), batches=0)

    def train(self, client, message):
        optimizer, scaler = start_round(client, message), client.state["scaler"]
        for x, y in client.batches():
            scaler.scale(client.loss(client.model(x), y)).backward()
            client.state["batches"] += 1
            if client.state["batches"] % self.batches_per_step == 0:
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
        client.state["scale"] = scaler.get_scale()
        return client.model.state_dict()


class ScaledAccumulation(LossScaling):
    """Accumulated gradients outlast a round."""

    batches_per_step = 3


class PerExampleGradients(KeptOptimizer):
    """Hooks leave a layer's inputs and errors in attributes, and the model keeps their handles."""

    def setup_client(self, client):
        super().setup_client(client)
        head = client.model.head
        client.model.handles = [
            head.register_forward_pre_hook(lambda layer, x: setattr(layer, "x", x[0].detach())),
            head.register_full_backward_hook(lambda layer, _, g: setattr(layer, "errors", g[0])),
        ]

    def end_step(self, client):
        head = client.model.head
        head.weight.data -= (head.errors[:, :, None] * head.x[:, None]).clamp(-0.01, 0.01).sum(0)
