"""Runs of a `fedlocal.Method` in format 5.

PYTHONPATH=TREE python tests/released/stored_method_states.py 78d0e80

The command replaces `method_states/` in that release's archive.
"""

import sys

import torch
from torch import nn
from torch.optim import lr_scheduler

import fedlocal
from tests.support.released import replace_stored


class Scheduled(fedlocal.Method):
    def setup_client(self, client):
        shift = torch.zeros(2, dtype=torch.float64, requires_grad=True)
        sgd = torch.optim.SGD([*client.model.parameters(), shift], self.lr, 0.9)
        stages = [lr_scheduler.LinearLR(sgd), lr_scheduler.MultiStepLR(sgd, [1])]
        schedule = lr_scheduler.SequentialLR(sgd, stages, [3])
        client.state.update(shift=shift, sgd=sgd, schedule=schedule, rounds=[])

    def train(self, client, message):
        client.model.load_state_dict(message)
        shift, sgd, schedule, rounds = client.state.values()
        rounds.append(client.round)
        for x, y in client.batches():
            sgd.zero_grad()
            client.loss(client.model(x) + len(rounds) * shift, y).backward()
            sgd.step()
        schedule.step()
        return client.model.state_dict()


METHODS = {"default": fedlocal.Method, "scheduled": Scheduled}


def run(name, rounds, folder=None):
    model = nn.BatchNorm1d(2).double()
    inputs = (torch.arange(16).reshape(2, 4, 2) % 5).double()
    clients = [(x, torch.arange(4) % 2) for x in inputs]
    options = {"device": "cpu", "progress": False, "resume": folder}
    return fedlocal.simulate(model, clients, METHODS[name](period=2), rounds, **options)


if __name__ == "__main__":
    with replace_stored(f"{sys.argv[1]}/method_states") as target:
        for case in METHODS:
            run(case, 2, target / case)
