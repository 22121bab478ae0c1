"""On an assumed clock, a local step costs its number of gradients."""

from dataclasses import dataclass, replace

import pytest
import torch
from torch import nn

import fedlocal
import strategies
from fedlocal.slots import Correction

CLIENTS = [(torch.eye(4).repeat(2, 1), torch.arange(8) % 2)] * 2
FREE_LINK = {"latency_seconds": 0.0, "bandwidth_bytes": float("inf")}


@dataclass(frozen=True)
class Midpoints(Correction):
    def correct(self, grad, x, state, view):
        return view.gradient(x - view.lr / 2 * view.gradient(x - view.lr / 4 * grad))


class Doubled(fedlocal.Method):
    gradients_per_step = 2


def simulate(method, **clock):
    clock = fedlocal.Clock(**FREE_LINK, **clock)
    return fedlocal.simulate(nn.Linear(4, 2), CLIENTS, method, 1, 2, clock=clock, device="cpu")


@pytest.mark.parametrize(
    ("method", "gradients"),
    [
        *(
            (getattr(strategies, name)(0.1, 3), 1)
            for name in "scaffold fedlesam fine_tuned".split()
        ),
        *((getattr(strategies, name)(0.1, 3), 2) for name in "fedsam mime ditto apfl".split()),
        (strategies.per_fedavg(0.1, 3, form="difference"), 4),
        (strategies.pfedme(0.1, 3, own_steps=5), 5),
        (replace(strategies.fedavg(0.1, 3), correction=Midpoints()), 3),
        (Doubled(period=3), 2),
    ],
)
def test_a_step_takes_the_time_of_its_gradients_also_in_a_replay(method, gradients, tmp_path):
    result = simulate(method)
    assert result.history[0]["sim_seconds"] == pytest.approx(3 * 0.01 * gradients)
    ledger = fedlocal.load_ledger(result.save(tmp_path) / "ledger.npz")
    by_examples = fedlocal.Clock(seconds_per_step=0.0, seconds_per_example=[1.0, 2.0], **FREE_LINK)
    assert fedlocal.replay(ledger, by_examples, 0) == pytest.approx([3 * 2 * 2.0 * gradients])


def test_a_clock_may_state_the_gradients():
    result = simulate(strategies.fedsam(0.1, 3), gradients_per_step=1)
    assert result.history[0]["sim_seconds"] == pytest.approx(0.03)
