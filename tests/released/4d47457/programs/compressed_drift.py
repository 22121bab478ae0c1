"""Drift correction in 0.9: compression in both directions, and the rate of the drift."""

import torch
from torch import nn

import fedlocal
from fedlocal.slots.compress import ErrorFeedback, TopK
from strategies import vrl_sgd

x = torch.arange(180, dtype=torch.float64).square().sin().reshape(3, 12, 5)
clients = [(part[k:], part[k:, :3].argmax(1)) for k, part in enumerate(x)]
model = nn.Sequential(nn.Linear(5, 4), nn.Tanh(), nn.Linear(4, 3)).double()
nn.utils.vector_to_parameters(torch.arange(39).double().cos() / 2, model.parameters())
sparse = ErrorFeedback(TopK(0.25))


def run(name, method):
    last = fedlocal.simulate(model, clients, method, 4, 4, device="cpu").history[-1]
    print(name, f"{last['train_loss']:.6f}", last["uplink_bytes"], last["downlink_bytes"])


run("default rate", vrl_sgd(0.1, 2, uplink=sparse))
run("stated rate", vrl_sgd(0.1, 2, uplink=sparse, drift_rate=0.5))
run("both directions", vrl_sgd(0.1, 2, uplink=sparse, downlink=sparse))
