import numpy as np
import pytest
import torch

from fedlocal.slots import View
from fedlocal.slots.correction import Chain
from strategies import fedavg, fedlesam
from strategies.fedlesam import GloballySharpnessAware, LastReceivedModel
from strategies.scaffold import ControlVariates
from tests.support.problems.least_squares import RUNTIMES, distance, simulate, two_layers

PROBLEM = two_layers()
LR, H, RHO = 0.05, 4, 0.3


def test_a_perturbation_of_the_reference():
    start = torch.tensor([1.0, 2.0], dtype=torch.float64)
    before = LastReceivedModel(start + torch.tensor([0.3, -0.4]))
    view = View(start, (), lambda point: point)
    at = GloballySharpnessAware(0.05).correct(start, start, before, view)
    assert distance(at - start, [0.03, -0.04]) < 1e-8


@pytest.mark.extended
@pytest.mark.parametrize("runtime", RUNTIMES)
def test_follows_the_paper(runtime):
    options = {"runtime": runtime, "participation": 0.6}
    result = simulate(PROBLEM, fedlesam(LR, H, RHO, weights="uniform"), 6, **options)
    x = PROBLEM.start
    last = [x] * 5
    for record in result.ledger.records:
        models = []
        for k in record.clients:
            way = last[k] - x
            e = RHO * way / np.linalg.norm(way) if way.any() else way
            y, last[k] = x, x
            for _ in range(H):
                y = y - LR * PROBLEM.gradients[k](y + e)
            models.append(y)
        x = np.mean(models, axis=0)
    assert distance(result.params, x) < 1e-12
    assert distance(result.client_states.correction.last, last) < 1e-12


@pytest.mark.extended
@pytest.mark.parametrize(("rho", "rounds"), [(0.0, 3), (RHO, 1)])
def test_at_distance_zero_and_in_the_first_round_it_is_fedavg_to_the_bit(rho, rounds):
    ours, theirs = (
        simulate(PROBLEM, one, rounds, batch_size=2)
        for one in (fedlesam(LR, H, rho), fedavg(LR, H))
    )
    assert torch.equal(ours.params, theirs.params)


def test_control_variates_may_come_behind_it():
    # The paper's FedLESAM-S.
    chain = Chain(GloballySharpnessAware(RHO), ControlVariates())
    assert chain.learns
    assert chain.requires == ControlVariates().requires
