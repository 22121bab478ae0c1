"""A user's extensions, callback and mixing, which read single updates and keep what they get."""

from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import nn

import fedlocal
from fedlocal.rounds.extensions.guard import leave_out
from fedlocal.slots import Switches
from fedlocal.slots.mixing import WeightedMean
from strategies import fedavg, scaffold

rng = np.random.default_rng(71)
clients = [(rng.normal(size=(8 + k, 3)), np.arange(8 + k) % 2) for k in range(5)]
model = nn.Linear(3, 2).double()
nn.utils.vector_to_parameters(torch.from_numpy(rng.normal(size=8)), model.parameters())


def digits(values):
    return " ".join(f"{value:.8f}" for value in torch.as_tensor(values).flatten().tolist())


@dataclass(frozen=True)
class BenchLongest(fedlocal.Extension):
    """Drop the longest update, and do not invite its client to the next round."""

    def init(self, sim):
        return np.zeros(len(sim.clients), bool)

    def columns(self, sim):
        return {"benched": None}

    def available(self, sim, state, clients):
        return clients[~self.kept(state)[clients]]

    def accept(self, sim, now):
        longest = int(now.received.uploads.message[0].norm(dim=-1).argmax())
        return leave_out(sim, now, now.received.members[[longest]])

    def finish(self, sim, now):
        benched = np.isin(np.arange(len(sim.clients)), now.left_out)
        return self.keep(now, benched).with_columns(benched=int(benched.argmax()))


@dataclass(frozen=True)
class Handicap(fedlocal.Extension):
    """Give odd clients one step less, repeat an example, and halve the updates."""

    def plan(self, sim, state, plan):
        return plan._replace(steps=plan.steps - plan.members % 2)

    def examples(self, sim, plan, drawn):
        return [np.where(rows % 3 == 0, rows.flat[0], rows) for rows in drawn]

    def arrive(self, sim, state, plan, answers):
        _, _, uploads, _ = answers
        message = type(uploads.message)(*(part / 2 for part in uploads.message))
        return state, answers._replace(uploads=uploads._replace(message=message))


outcomes = []


@dataclass(frozen=True)
class ServerStep(fedlocal.Extension):
    """Measure the length of the server's step from the states before and after it."""

    def columns(self, sim):
        return {"server_step": False}

    def measure(self, sim, now, due):
        outcomes.append(now)
        return {"server_step": (now.after.server.anchor - now.before.server.anchor).norm().item()}


class KeepSnapshots(fedlocal.Callback):
    def __init__(self):
        self.snapshots = []

    def on_round(self, run):
        self.snapshots.append(run)


@dataclass(frozen=True)
class ClippedMean(WeightedMean):
    """A subclass of the weighted mean that is not linear in the updates."""

    switches = Switches(waits=True)

    def mix(self, state, anchor, received, clients, info):
        return super().mix(state, anchor, received.clamp(-0.05, 0.05), clients, info)


def run(strategy, **options):
    return fedlocal.simulate(model, clients, strategy, 3, 4, device="cpu", **options)


result = run(fedavg(0.1, 3, momentum=0.9), extensions=[BenchLongest()])
print("bench", digits(result.params), [row["benched"] for row in result.history])
print("handicap", digits(run(fedavg(0.1, 3), extensions=[Handicap()]).params))
print("clipped", digits(run(replace(fedavg(0.1, 3), mixing=ClippedMean("examples"))).params))

# Outcomes and snapshots are read after the run, and must still show their own rounds.
result = run(scaffold(0.1, 3), extensions=[ServerStep()], participation=0.6)
print("server step", digits([row["server_step"] for row in result.history]))
for now in outcomes:
    print(now.plan.members.tolist(), digits(now.answers.uploads.message[0].norm(dim=-1)))
    print(digits(now.before.server.anchor), digits(now.answers.uploads.loss))
keeper = KeepSnapshots()
run(scaffold(0.1, 3), callbacks=[keeper], participation=0.6)
for snapshot in keeper.snapshots:
    controls = snapshot.result.client_states.correction
    print(snapshot.round, digits(snapshot.model.weight), digits(controls[0].norm(dim=-1)))
