"""Runs with a layer whose behavior in eval mode a CUDA graph could miss."""

from contextlib import ExitStack
from inspect import isfunction
from unittest.mock import patch

import torch
from torch import nn

import fedlocal
from fedlocal import Evaluate, Vmapped
from fedlocal.rounds.evaluations.forward_graph import ForwardGraph
from strategies import fedavg

ROUNDS = 5
# With batches of 4, the test set has four full ones and a short one.
TEST_SIZE = 18
# The values that a callback changes after round 2.
CHANGING = {}


def keep(x):
    return x.tanh()


def scale_by_number(x):
    return x * (1 + 1e-6 * CHANGING["is_late"])


def clip_rare_values(x):
    """Only the fourth batch of the test set has values that are large enough."""
    return x.clamp(-CHANGING["limit"], CHANGING["limit"])


def choose_operand(x):
    return [x.sin(), x.cos()][CHANGING["is_late"]] + 1


def add_replaced_tensor(x):
    return x + CHANGING["tensor"]


def branch_on_value(x):
    return x if x.sum() > 0 else 2 * x


def select_by_mask(x):
    return x + 0 * x[x > 0].sum()


def add_host_tensor(x):
    return x + torch.tensor([1.0, 2.0, 3.0, 4.0, 5.0, 6.0], device=x.device)


class InEvaluations(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        return x if self.training else self.function(x)


def run_evaluations(layer, device, has_graph=True, program="recorded", **settings):
    """Return the scores of each round, and the number of batches that it has replayed.

    `layer` is a function that acts only in eval mode, or a class of layers.
    """
    torch.manual_seed(0)
    *clients, test = ((torch.randn(n, 5), torch.randint(3, (n,))) for n in (4, 4, TEST_SIZE))
    test[0][13] *= 1000
    layer = InEvaluations(layer) if isfunction(layer) else layer()
    model = nn.Sequential(nn.Linear(5, 6), layer, nn.Linear(6, 3))
    CHANGING.update(is_late=False, limit=1e6, tensor=torch.zeros(6, device=device))
    replays = [0]

    def end_round(row):
        replays.append(0)
        if row["round"] == 2:
            CHANGING.update(is_late=True, limit=50.0, tensor=torch.ones(6, device=device))

    def replay_batch(graph, batch, original=ForwardGraph._replay_batch):
        replays[-1] += 1
        return original(graph, batch)

    with ExitStack() as patches:
        patches.enter_context(patch.object(ForwardGraph, "_replay_batch", replay_batch))
        if not has_graph:
            patches.enter_context(patch.object(ForwardGraph, "_fits", lambda *_: False))
        history = fedlocal.simulate(
            model,
            clients,
            fedavg(0.1, 2),
            ROUNDS,
            4,
            test=test,
            evaluate=Evaluate(every=1, batch_size=4),
            runtime=Vmapped(program=program),
            device=device,
            progress=False,
            on_round=end_round,
            **settings,
        ).history
    return [(row["test_loss"], row["test_accuracy"]) for row in history], replays[:-1]
