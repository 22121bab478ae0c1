"""Clients with different batch sizes, and their training in a plain loop."""

from copy import deepcopy

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import TensorDataset

import strategies as s
from fedlocal import Clients

# The last client has fewer examples than its batch size.
ROWS, SIZES, WIDTHS = [24, 18, 32, 12], [2, 6, 8, 64], [2, 6, 8, 12]
LR, STEPS, ROUNDS = 0.1, 2, 3
RNG = np.random.default_rng(0)
PAIRS = [(torch.tensor(RNG.normal(size=(n, 5))), torch.arange(n) % 3) for n in ROWS]
CLIENTS, SETS = Clients.of(PAIRS), [TensorDataset(*pair) for pair in PAIRS]
FEDAVG, BY_BATCH = s.fedavg(LR, STEPS), s.fedavg(LR, STEPS, weights="batch_size")


def create_model(layer=nn.Identity):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 4), layer(4), nn.Tanh(), nn.Linear(4, 3)).double()


def flatten(model):
    return parameters_to_vector(model.parameters()).detach()


def train_plainly(
    weights=ROWS,
    steps=STEPS,
    corrects=False,
    cohorts=None,
    model=None,
    clients=CLIENTS,
    sizes=SIZES,
):
    """Return the parameters of FedAvg, or of SCAFFOLD if `corrects`."""
    model, weights = deepcopy(model or create_model()), torch.tensor(weights).double()
    server, steps = flatten(model), np.broadcast_to(steps, len(sizes))
    controls = torch.zeros(len(sizes), len(server)).double()
    for t, cohort in enumerate(cohorts or [[*range(len(sizes))]] * ROUNDS):
        mean, ends = weights @ controls / weights.sum(), []
        for k in cohort:
            x = server
            # These are the client's batches in a run in which all clients have its size.
            for rows in torch.tensor(clients.batches(k, steps[k], sizes[k], 0, t)):
                vector_to_parameters(x, model.parameters())
                loss = cross_entropy(model(clients.x[rows].double()), clients.y[rows])
                gradient = parameters_to_vector(torch.autograd.grad(loss, [*model.parameters()]))
                x = x - LR * (gradient + corrects * (mean - controls[k]))
            controls[k] += (server - x) / (LR * steps[k]) - mean
            ends.append(x)
        server = weights[cohort] @ torch.stack(ends) / weights[cohort].sum()
    return server


def assert_close(found, expected):
    found = found if isinstance(found, torch.Tensor) else flatten(found.model)
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-12)
