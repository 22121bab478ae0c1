# SCAFFOLD, with state on the clients and the server, compared with the built-in method.
# It weights all clients equally, as the paper does.
# Needs no extras.
#
#   fedlocal -m strategy=scaffold,examples.scaffold_method.Scaffold rounds=10 \
#       participation=0.5 strategy.momentum=0.5 +per_strategy.scaffold.strategy.weights=uniform

from dataclasses import dataclass

import torch

import fedlocal


def list_trained(model):
    return [p for p in model.parameters() if p.requires_grad]


@dataclass
class Scaffold(fedlocal.Method):
    server_lr: float = 1.0

    def setup_server(self, server):
        server.state["c"] = [torch.zeros_like(p) for p in list_trained(server.model)]

    def setup_client(self, client):
        client.state["c"] = [torch.zeros_like(p) for p in list_trained(client.model)]

    def broadcast(self, server, client_id):
        return server.model.state_dict(), server.state["c"]

    def train(self, client, message):
        weights, c = message
        client.model.load_state_dict(weights)
        params, own = list_trained(client.model), client.state["c"]
        start = [p.detach().clone() for p in params]
        optimizer = client.optimizer()
        for x, y in client.batches():
            optimizer.zero_grad()
            client.loss(client.model(x), y).backward()
            optimizer.clip()  # the gradient, without its correction
            for p, c_own, c_all in zip(params, own, c, strict=True):
                p.grad += c_all - c_own
            optimizer.step()
        dy = [p.detach() - p0 for p, p0 in zip(params, start, strict=True)]
        dc = [-c_all - d / optimizer.step_sum for c_all, d in zip(c, dy, strict=True)]
        client.state["c"] = [c_own + d for c_own, d in zip(own, dc, strict=True)]
        return dy, dc, {name: b for name, b in client.model.named_buffers() if name in weights}

    @torch.no_grad()
    def aggregate(self, server, replies):
        buffers = []
        for _, (dy, dc, own) in replies:
            buffers.append(own)
            for p, d in zip(list_trained(server.model), dy, strict=True):
                p += self.server_lr * d / len(server.selected)
            for c, d in zip(server.state["c"], dc, strict=True):
                c += d / len(server.num_examples)
        for name, b in server.model.named_buffers():
            if name in buffers[0] and not all(own[name].equal(b) for own in buffers):
                b.copy_(sum(own[name] for own in buffers) / len(buffers))
