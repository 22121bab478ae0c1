"""A user's components and models that version 0.6 treats differently than 0.5."""

from dataclasses import dataclass, replace

import torch
from torch import nn

import fedlocal
from fedlocal.slots import Correction
from fedlocal.slots.compress import ErrorFeedback, Identity
from fedlocal.slots.correction import Chain, NoCorrection, Proximal
from fedlocal.slots.period import Epochs
from strategies import d_pasgd, dynamic_averaging, fedavg, local_only


class Reports(Correction):
    requires = frozenset()

    def control(self, x):
        return x.new_zeros(7)

    def end(self, state, start, public_copy, step_sum, control):
        return state, public_copy[:5]


class Gathers(Correction):
    requires = frozenset()
    needs_gradient_exchange = True

    def combine_gradients(self, control, gradients, weights):
        return control


class Doubles(NoCorrection):
    def init(self, x):
        return torch.full_like(x, 2)

    def correct(self, grad, x, state, view):
        return grad * state


class Halves(Identity):
    def decode(self, message, noise, size):
        return message.values / 2


def build_uplink(**settings):
    return Halves()


@dataclass(frozen=True)
class FieldRotation(fedlocal.CropFlip):
    rotation: int = 90

    def apply(self, x, draws):
        return super().apply(x, draws).rot90(self.rotation // 90, (2, 3))


class ConstantRotation(fedlocal.CropFlip):
    rotation = 90

    def apply(self, x, draws):
        return super().apply(x, draws).rot90(int(self.rotation) // 90, (2, 3))


@dataclass(frozen=True)
class Growing(Epochs):
    max_epochs: int = 3

    def steps(self, state, round_index, epoch):
        return super().steps(state, round_index, epoch) * min(round_index + 1, self.max_epochs)


class Counts(Correction):
    calls = 0

    def correct(self, grad, x, state, view):
        self.calls += 1
        return grad / self.calls


class Caches(nn.Linear):
    cached = None

    def forward(self, x):
        if not self.training and self.cached is None:
            self.cached = self.weight.detach().clone()
        return nn.functional.linear(x, self.weight if self.training else self.cached, self.bias)


class Wraps(Correction):
    def __init__(self, *parts):
        self.parts = list(parts)
        self.itself = self

    def init(self, x):
        return self.parts[0].init(x)

    def correct(self, grad, x, state, view):
        return self.parts[0].correct(grad, x, state, view)


def build_method(base=fedavg, **slots):
    return {"strategy": replace(base(0.1, 2), **slots)}


KEPT = {
    "local_only": lambda: build_method(local_only, correction=Reports()),
    "gossip": lambda: build_method(d_pasgd, correction=Reports()),
    "gossip_gradients": lambda: build_method(d_pasgd, correction=Gathers()),
    "message_counts": lambda: build_method(dynamic_averaging, correction=Reports()),
    "chain": lambda: build_method(correction=Chain(Proximal(0.1), Doubles())),
    "wrapped": lambda: build_method(correction=Wraps(Chain(Doubles()))),
    "uplink": lambda: build_method(uplink=Halves()),
    "downlink": lambda: build_method(downlink=Halves()),
    "field": lambda: build_method() | {"augment": FieldRotation(padding=1)},
    "constant": lambda: build_method() | {"augment": ConstantRotation(padding=1)},
    "epochs": lambda: build_method(period=Growing(1)),
}
CASES = KEPT | {
    "state_on_self": lambda: build_method(correction=Counts()),
    "cache": lambda: build_method() | {"layer": Caches},
    "invalid_chain": lambda: build_method(correction=Chain(Doubles(), Doubles())),
    "unaffected": lambda: build_method(correction=Reports(), uplink=ErrorFeedback(Halves())),
}


def train(case, rounds, folder=None, **options):
    """Run a case, and return the numbers at its end."""
    options |= CASES[case]()
    images = (torch.arange(32 * 16) ** 2 % 23 / 16).reshape(4, 8, 1, 4, 4)
    clients = [(x, (torch.arange(8) + k) % 3 % 2) for k, x in enumerate(images)]
    model = nn.Sequential(nn.Flatten(), options.pop("layer", nn.Linear)(16, 2))
    for parameter in model.parameters():
        nn.init.zeros_(parameter)
    options |= {"batch_size": 4, "device": "cpu", "dtype": "float64", "progress": False}
    result = fedlocal.simulate(model, clients, rounds=rounds, resume=folder, **options)
    keys = "train_loss", "uplink_bytes", "downlink_bytes", "sim_seconds"
    return {key: result.history[-1][key] for key in keys}
