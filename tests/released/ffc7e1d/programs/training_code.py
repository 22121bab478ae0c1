"""Training in 0.8: a client's loader and dataset, orders of batches, and gossip on the clients."""

import torch
from torch import nn
from torch.utils.data import DataLoader

import fedlocal
from strategies import beer, local_sgd

x = torch.arange(180, dtype=torch.float64).square().sin().reshape(3, 12, 5)
clients = [(part[k:], part[k:, :3].argmax(1)) for k, part in enumerate(x)]
model = nn.Sequential(nn.Linear(5, 4), nn.Tanh(), nn.Linear(4, 3)).double()
nn.utils.vector_to_parameters(torch.arange(39).double().cos() / 2, model.parameters())


def fit(model, loader, lr):
    optimizer = torch.optim.SGD(model.parameters(), lr, momentum=0.5)
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()


class WithLoader(fedlocal.Method):
    def train(self, client, message):
        client.model.load_state_dict(message)
        fit(client.model, client.loader(), client.lr)
        return client.model.state_dict()


class WithDataset(fedlocal.Method):
    def train(self, client, message):
        client.model.load_state_dict(message)
        loader = DataLoader(client.dataset, batch_size=5)
        fit(client.model, loader, client.lr)
        client.count_steps(len(loader))
        return client.model.state_dict()


def run(name, method, **options):
    last = fedlocal.simulate(model, clients, method, 3, 4, device="cpu", **options).history[-1]
    print(name, f"{last['train_loss']:.6f}", last["local_steps"], last["uplink_bytes"])


run("loader", WithLoader(0.1))
run("dataset", WithDataset(0.1))
for order in ("epoch", "replacement"):
    run(order, local_sgd(0.1, 2), batch_order=order)
run("beer", beer(0.1, on_clients=True))
