"""`fedlocal.Method` of 0.7: the run's optimizer, schedule and uplink, and objects in a state."""

import tempfile

import torch
from torch import nn

import fedlocal
from fedlocal.slots.compress import TopK
from fedlocal.slots.inner import AdamW, ExponentialRate, Momentum
from fedlocal.slots.mixing import WeightedMean

x = torch.arange(180, dtype=torch.float64).square().sin().reshape(3, 12, 5)
clients = [(part[k:], part[k:, :3].argmax(1)) for k, part in enumerate(x)]
model = nn.Sequential(nn.Linear(5, 4), nn.Tanh(), nn.Linear(4, 3)).double()
nn.utils.vector_to_parameters(torch.arange(39).double().cos() / 2, model.parameters())


class Meter:
    def __init__(self):
        self.total = 0.0


class Metered(fedlocal.Method):
    def setup_client(self, client):
        client.state["optimizer"] = client.optimizer()
        client.state["meter"] = Meter()

    def train(self, client, message):
        client.model.load_state_dict(message)
        optimizer = client.state["optimizer"]
        for inputs, targets in client.batches():
            optimizer.zero_grad()
            client.loss(client.model(inputs), targets).backward()
            optimizer.clip()
            optimizer.step()
            client.log(step_rate=client.lr)
        client.state["meter"].total += optimizer.step_sum
        client.log(distance=client.state["meter"].total)
        return client.model.state_dict()


def run(name, method, rounds=3, **options):
    last = fedlocal.simulate(model, clients, method, rounds, 4, device="cpu", **options).history[-1]
    print(name, f"{last['train_loss']:.6f} {last['lr']:.6f}", last["uplink_bytes"])
    return last


run("schedule", fedlocal.Method(ExponentialRate(0.2, 0.9), 2), clip_norm=0.5)
run("adamw", fedlocal.Method(period=2), inner=AdamW(0.01))
run("uniform", fedlocal.Method(period=2), mixing=WeightedMean("uniform"))
run("top-k", fedlocal.Method(period=2), uplink=TopK(0.25))
inner = Momentum(ExponentialRate(0.2, 0.9), momentum=0.5)
with tempfile.TemporaryDirectory() as folder:
    for rounds in (2, 4):
        last = run("state", Metered(period=2), rounds, inner=inner, clip_norm=0.5, resume=folder)
        print(f"{last['step_rate']:.6f} {last['distance']:.6f}")
