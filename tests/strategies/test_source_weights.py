"""Methods reach the weights of outside sources, or miss them by the documented gaps."""

from dataclasses import dataclass

import numpy as np
import pytest
import torch
from torch import nn

import fedlocal
import strategies
from fedlocal.slots.compress import Identity, PowerSGD, TopK
from fedlocal.slots.inner import ExponentialRate, StepRate
from fedlocal.slots.sampling import RoundRobin
from tests.support.source_results import CASES, GAPS, STORED
from tests.support.strategies_in_conf import BY_EXAMPLES

# The weights are stored with 13 decimals.
ROUNDING = 1e-11
# These sources add a small constant to a norm.
TOLERANCES = {"mofedsam": 1e-7, "power_sgd, one client": 1e-6}


class TopKWithVariance(TopK):
    """A deterministic compressor that DIANA accepts, and whose ratio becomes DIANA's alpha."""

    def variance(self, size):
        return 1 / self.ratio - 1


@dataclass(frozen=True)
class RotatingMask(Identity):
    """Send a block of coordinates that advances by its length with every message."""

    length: int
    lossless = False

    def init(self, x):
        return torch.cat([x.new_ones(self.length), x.new_zeros(len(x) - self.length)])

    def encode(self, v, state, noise):
        return super().encode(state * v, state.roll(self.length, 0), noise)


COMPONENTS = {
    "BlocksInTurn": RotatingMask,
    "Clock": fedlocal.Clock,
    "ExponentialRate": ExponentialRate,
    "FedLC": fedlocal.FedLC,
    "PowerSGD": PowerSGD,
    "RoundRobin": RoundRobin,
    "StepRate": lambda lr, drops: StepRate(lr, {int(key): drops[key] for key in drops}),
    "TopK": TopK,
    "TopKAsUnbiased": TopKWithVariance,
}


def build_settings(stored):
    """Return keyword arguments; a nested dictionary maps a component to its arguments."""
    return stored | {
        key: COMPONENTS[kind](*stored[key][kind])
        for key in stored
        if isinstance(stored[key], dict)
        for kind in stored[key]
    }


def build_network(variant):
    first, last = nn.Linear(4, 4), nn.Linear(4, 4)
    normalization = [nn.BatchNorm1d(4)] if variant == "batch norm" else []
    network = nn.Sequential(first, *normalization, nn.Tanh(), last).double()
    # Each layer has four rows of weights and one row of biases.
    blocks = torch.from_numpy(np.reshape(STORED["initial_weights"], (2, 5, 4)))
    for layer, block in zip((first, last), blocks, strict=True):
        layer.load_state_dict({"weight": block[:4], "bias": block[4]})
    return network


def build_clients(variant):
    clients = []
    for stored in STORED["clients"][: 1 if variant == "first client only" else None]:
        inputs, labels = np.array(stored["x"]), np.array(stored["y"], dtype=np.int64)
        if variant == "first example only":
            inputs[1:], labels[1:] = inputs[0], labels[0]
        clients.append((torch.from_numpy(inputs), torch.from_numpy(labels)))
    return clients


def flatten_network(network):
    """Return the parameters, followed by the running statistics."""
    state = network.state_dict()
    keys = [*dict(network.named_parameters()), *(key for key in state if "running" in key)]
    return np.concatenate([state[key].numpy() for key in keys], axis=None)


def train_case(case):
    """Return fedlocal's final weights: [P] for the global model, or [K, P] for the clients'."""
    clients = build_clients(case.get("variant"))
    strategy = getattr(strategies, case["strategy"])(**build_settings(case["arguments"]))
    result = fedlocal.simulate(
        build_network(case.get("variant")),
        clients,
        strategy.fill_weights("examples" if case["strategy"] in BY_EXAMPLES else "uniform"),
        rounds=case["rounds"],
        batch_size=0,
        client_test=clients,  # The sources train on all examples.
        device="cpu",
        progress=False,
        **build_settings(case.get("options", {})),
    )
    match case.get("compare"):
        case "personal":
            return np.array([*map(flatten_network, map(result.client_model, range(len(clients))))])
        case "clients":
            return result.client_params.numpy()
    return result.params.numpy()


def measure_gap(case):
    reached, expected = train_case(case), np.array(case["weights"])
    moved = np.linalg.norm(expected - flatten_network(build_network(case.get("variant"))))
    assert reached.shape == expected.shape and moved > 0.01
    return np.linalg.norm(reached - expected) / moved


def test_no_stored_result_is_left_out():
    assert {name for name, case in CASES.items() if "differs" in case} == {*GAPS}
    assert (len(STORED["cases"]), len(CASES.keys() - GAPS), len(GAPS)) == (76, 60, 16)


@pytest.mark.extended
@pytest.mark.parametrize("name", sorted(CASES.keys() - GAPS))
def test_a_method_equals_its_source(name):
    assert measure_gap(CASES[name]) < TOLERANCES.get(name, ROUNDING)


@pytest.mark.extended
@pytest.mark.parametrize("name", GAPS)
def test_a_method_differs_by_the_recorded_gap(name):
    assert measure_gap(CASES[name]) == pytest.approx(GAPS[name], rel=1e-5)
