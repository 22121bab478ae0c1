"""`fedlocal.Method` of 0.6: hooks, states, models of clients, public inputs, loaders, resume."""

import tempfile
from dataclasses import dataclass

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import fedlocal

x = torch.arange(180, dtype=torch.float64).sin().reshape(3, 12, 5)
clients = [(part, (part[:, 0] > 0).long() + (k > 1)) for k, part in enumerate(x)]


def build_model(client_id=0):
    width = 4 + client_id
    layers = nn.Linear(5, width, bias=False), nn.BatchNorm1d(width), nn.Tanh(), nn.Linear(width, 3)
    model = nn.Sequential(*layers).double()
    for tensor in model.parameters():
        tensor.data = torch.arange(tensor.numel()).double().cos().view_as(tensor) / 2
    return model


@dataclass
class Momentum(fedlocal.Method):
    beta: float = 0.5

    def setup_server(self, server):
        server.state["seen"] = []

    def setup_client(self, client):
        optimizer = torch.optim.SGD(client.model.parameters(), self.lr, self.beta)
        client.state["optimizer"] = optimizer
        client.state["schedule"] = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.8)

    def broadcast(self, server, client_id):
        return server.model.state_dict(), {"scale": 1 + client_id / 10}

    def train(self, client, message):
        weights, settings = message
        client.model.load_state_dict(weights)
        for inputs, targets in client.batches():
            client.state["optimizer"].zero_grad()
            loss = settings["scale"] * client.loss(client.model(inputs), targets)
            loss.backward()
            client.state["optimizer"].step()
            client.log(loss=loss, public=client.public.mean())
        client.state["schedule"].step()
        return client.model.state_dict()

    def aggregate(self, server, replies):
        server.state["seen"].append(len(replies))
        server.log(number=server.round)
        super().aggregate(server, replies)

    def evaluate(self, model, batches):
        return super().evaluate(model, batches) | {"norm": model[0].weight.norm()}


def run(name, model, data, method, rounds, **options):
    result = fedlocal.simulate(
        model, data, method, rounds, 4, test=clients[0], device="cpu", **options
    )
    last = result.history[-1]
    print(name, f"{last['train_loss']:.6f} {last['test_loss']:.6f}", last["uplink_bytes"])
    return result


run("default", build_model(), clients, fedlocal.Method(epochs=1), 3, participation=0.6)
with tempfile.TemporaryDirectory() as folder:
    for rounds in (2, 4):
        method = Momentum(period=2)
        result = run("state", build_model(), clients, method, rounds, public=x[0], resume=folder)
    logged = (result.history[-1][name] for name in ("local_loss", "public", "number", "test_norm"))
    print(result.server_state, sorted(result.client_states[1]), *(f"{v:.6f}" for v in logged))
result = run("own models", build_model, clients, fedlocal.Method(period=2), 2)
print(result.client_model(2)[0].out_features)
loaders = [DataLoader(TensorDataset(*pair), batch_size=4) for pair in clients]
run("loaders", build_model(), loaders, fedlocal.Method(period=2), 2)
