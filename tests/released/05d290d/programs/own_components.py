"""Components of one's own: a robust rule, samplings, an attack, a companion, and a chain."""

from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import nn

import fedlocal
from fedlocal.rounds.attacks import SignFlip, UpdateAttack
from fedlocal.rounds.options.availability import Markov
from fedlocal.slots import Companion, Sampling
from fedlocal.slots.correction import Chain, Proximal, SharpnessAware
from fedlocal.slots.mixing import Bucketing, Krum, Screening, TrimmedMean
from fedlocal.slots.sampling import Choice, cohort_size, smallest
from strategies import fedavg, scaffold

draw = torch.Generator().manual_seed(61)
people = [
    (torch.randn(9, 3, generator=draw, dtype=torch.float64) * (1 + k / 4), torch.arange(9) % 2)
    for k in range(7)
]
torch.manual_seed(62)
start = nn.Linear(3, 2).double()


@dataclass(frozen=True)
class Cyclic(Sampling):
    def cohort(self, num_clients, participation, seed, round_index):
        size = cohort_size(num_clients, participation)
        return np.sort((round_index * size + np.arange(size)) % num_clients)


@dataclass(frozen=True)
class HighestLoss(Choice):
    def init(self, num_clients):
        return np.full(num_clients, np.inf)

    def choose(self, state, candidates):
        there = candidates.clients
        return smallest(-state[there], there, candidates.wanted)

    def observe(self, state, attendance):
        after = state.copy()
        after[attendance.clients] = attendance.losses
        return after


@dataclass(frozen=True)
class Middle(Screening):
    def rule(self, state, changes, info):
        order = changes.norm(dim=1).argsort()
        return changes[order[1:-1]].mean(dim=0), state


@dataclass(frozen=True)
class Pull(UpdateAttack):
    scale: float = 5.0

    def forge(self, state, known):
        return self.scale * known.honest.mean(dim=0, keepdim=True), state


@dataclass(frozen=True)
class Nearby(Companion):
    pull: float = 1.0

    def step(self, grad, x, state, view):
        return state - view.lr * (view.gradient(state) + self.pull * (state - view.start))


chain = replace(scaffold(0.1, 3), correction=Chain(SharpnessAware(0.05), scaffold().correction))
runs = {
    "in turns": {"sampling": Cyclic()},
    "by loss": {"sampling": HighestLoss()},
    "available": {"sampling": HighestLoss(), "availability": Markov(arrive=0.4, leave=0.4)},
    "screened": {"mixing": Middle(), "attack": Pull(clients=[2])},
    "in buckets": {"mixing": TrimmedMean(f=1, before=(Bucketing(2),)), "participation": 1.0},
    "krum": {"mixing": Krum(f=1), "attack": SignFlip(clients=[0]), "participation": 1.0},
    "companion": {"companion": Nearby(pull=0.5)},
    "chain": {"strategy": chain},
    "proximal": {"strategy": replace(fedavg(0.1, 3), correction=Proximal(0.3))},
}
for name, parts in runs.items():
    settings = {"strategy": fedavg(lr=0.1, period=3), "participation": 0.6} | parts
    result = fedlocal.simulate(start, people, rounds=4, batch_size=4, device="cpu", **settings)
    members = [record.clients.tolist() for record in result.ledger.records]
    print(name, result.params.tolist(), members)
    if "companion" in parts:
        print(result.client_model(3).weight.tolist())
