from dataclasses import replace

import pytest
import torch

from fedlocal.slots import ParamSpec, View
from fedlocal.slots.correction import AdaptivelySharpnessAware
from strategies import fedasam, fedavg
from tests.oracles.sharpness import fedsam as oracle
from tests.support.problems.least_squares import (
    RUNTIMES,
    distance,
    least_squares,
    simulate,
    two_layers,
)
from tests.support.strategies.sharpness import direction_at

WEIGHTS = ParamSpec(("weight",), ((2,),))


def test_a_step_of_the_reference():
    correction = AdaptivelySharpnessAware(0.05, 0.01).bind(WEIGHTS)
    assert distance(direction_at([1.0, 0.2], correction), [1.0466, 2.0403]) < 5e-5


def test_biases_move_by_the_plain_distance():
    correction = AdaptivelySharpnessAware(0.05, 0.01)
    one_of_each = correction.bind(ParamSpec(("0.weight", "0.bias"), ((1,), (1,))))
    g, T = torch.tensor([1.0, 2.0]), torch.tensor([1.01, 1.0])
    moved = 0.05 * T * T * g / (T * g).norm()
    expected = torch.tensor([1.0, 10.0]) * (torch.tensor([1.0, 0.2]) + moved)
    assert distance(direction_at([1.0, 0.2], one_of_each), expected) < 1e-6


@pytest.mark.extended
@pytest.mark.parametrize("runtime", RUNTIMES)
def test_follows_the_paper(runtime):
    problem = two_layers()
    result = simulate(problem, fedasam(0.05, 4, 0.5, 0.1), 5, runtime=runtime, participation=0.6)
    cohorts = [record.clients for record in result.ledger.records]
    x = oracle(problem.gradients, problem.start, 0.05, 4, 0.5, problem.sizes, cohorts, eta=0.1)
    assert distance(result.params, x) < 1e-12


def test_at_distance_zero_it_is_fedavg_to_the_bit():
    problem = least_squares()
    ours, theirs = (
        simulate(problem, one, 3, batch_size=2) for one in (fedasam(0.05, 4, 0.0), fedavg(0.05, 4))
    )
    assert torch.equal(ours.params, theirs.params)


def test_the_scale_of_a_layer_does_not_matter():
    # The function of a linear network is the same with 2 A and B / 2.
    correction = replace(AdaptivelySharpnessAware(0.1, 0.0), spec=WEIGHTS)
    w, g = torch.tensor([0.5, -2.0]), torch.tensor([0.3, 1.0])
    points = []
    for scale in (torch.ones(2), torch.tensor([2.0, 0.5])):
        x = w * scale
        view = View(x, (), lambda at: at)
        points.append(correction.correct(g / scale, x, (), view) / scale)
    assert distance(*points) < 1e-6


def test_bad_values_are_refused():
    with pytest.raises(ValueError, match=r"eta must be >= 0, got -1"):
        fedasam(eta=-1)
