from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F

from fedlocal import Evaluate, simulate
from fedlocal.objective.class_means import NearClassMeans
from fedlocal.slots import Round
from fedlocal.slots.correction import Proximal, SharpnessAware
from fedlocal.slots.mixing import ClassMeans
from strategies import local_only
from strategies.fedproto import MeanOfClasses
from tests.support.equal_weights import fedproto
from tests.support.problems.least_squares import RUNTIMES, distance
from tests.support.problems.ragged import ragged_clients, small_model

SIZES, WIDTH = (6, 9, 4), 3
RNG = np.random.default_rng(4)
# Client 2 has no example of class 1.
DATA = [(RNG.standard_normal((n, 4)), np.arange(n) % 2 * (k < 2)) for k, n in enumerate(SIZES)]
BODY, HEAD = RNG.standard_normal((WIDTH, 4)), RNG.standard_normal((2, WIDTH))


@pytest.mark.parametrize(("weights", "mean"), [("uniform", [2, 1]), ("examples", [2.5, 1.5])])
def test_classes_of_the_reference(weights, mean):
    """Client 0 has the mean (1, 0) of class 0, client 1 (3, 2) of three times as many examples."""
    rule = MeanOfClasses(weights=weights, shape=(2, 3))
    received = torch.tensor([[1.0, 0, 1, 0, 0, 0], [9, 6, 3, 0, 1, 1]])
    # Client 1 has four times as many examples in all.
    by_count = rule.weigh(torch.tensor([1.0, 4.0]), torch.ones(2))
    info = Round(0, received, by_count, 1.0, torch.tensor(0.1), *torch.ones(2, 2))
    move, _ = rule.mix((), torch.zeros(1, 6), received, torch.arange(2), info)
    assert move.tolist() == [[*mean, 1, 0, 1, 1]]


def test_the_distance_of_the_reference():
    means = {"class_means": torch.tensor([[2.0, 1, 1], [0, 0, 0]])}
    context = SimpleNamespace(
        features=lambda layer: torch.ones(1, 2),
        parameters=means,
        received=SimpleNamespace(parameters=means),
    )
    loss = NearClassMeans(lambda output, target: output.sum(), ClassMeans(1.0))
    paid = [float(loss(torch.zeros(1), torch.tensor([c]), context)) for c in (0, 1)]  # type: ignore[arg-type]
    assert paid == [0.5, 0.0]


def by_hand(rounds: int, steps: int, lr: float, ld: float, weights: str, momentum: float):
    """The clients' layers, and the class means, for full batches."""
    layers, means = [(BODY, HEAD) for _ in DATA], {}
    for _ in range(rounds):
        sums = [{0: np.zeros(WIDTH + 1), 1: np.zeros(WIDTH + 1)} for _ in DATA]
        for k, (x, y) in enumerate(DATA):
            body, head = layers[k]
            ahead, above = np.zeros_like(body), np.zeros_like(head)
            for _ in range(steps):
                z = x @ body.T
                error = np.exp(z @ head.T)
                error = error / error.sum(1, keepdims=True) - np.eye(2)[y]
                by_z = error @ head
                for row, own in enumerate(y):
                    sums[k][own] += [*z[row], 1]
                    if own in means:
                        by_z[row] += ld * 2 / WIDTH * (z[row] - means[own])
                ahead = momentum * ahead + by_z.T @ x / len(x)
                above = momentum * above + error.T @ z / len(x)
                body, head = body - lr * ahead, head - lr * above
            layers[k] = body, head
        for own in (0, 1):
            there = [s[own] for s in sums if s[own][-1]]
            total = sum(there)
            each = np.mean([s[:-1] / s[-1] for s in there], 0)
            means[own] = total[:-1] / total[-1] if weights == "examples" else each
    return layers, means


def linear() -> nn.Module:
    model = nn.Sequential(nn.Linear(4, WIDTH, bias=False), nn.Linear(WIDTH, 2, bias=False)).double()
    for layer, values in zip(model, (BODY, HEAD), strict=True):
        layer.weight.data.copy_(torch.from_numpy(values))
    return model


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize(("weights", "momentum"), [("uniform", 0.9), ("examples", 0.0)])
def test_follows_the_paper(runtime, weights, momentum):
    """Each example counts once in every step, whatever the optimiser makes of its gradient."""
    clients = [(torch.from_numpy(x), torch.from_numpy(y)) for x, y in DATA]
    strategy = fedproto(0.05, 3, ld=0.7, weights=weights, momentum=momentum)
    options = {"runtime": runtime, "evaluate": Evaluate(clients=False)}
    result = simulate(linear(), clients, strategy, 4, None, F.cross_entropy, **options)
    layers, means = by_hand(4, 3, 0.05, 0.7, weights, momentum)
    expected = np.concatenate([[*means[own], 1] for own in (0, 1)])
    assert distance(result.params, expected) < 1e-9
    for k, own in enumerate(layers):
        found = result.client_model(k).state_dict()
        assert distance(found["0.weight"], own[0]) < 1e-9
        assert distance(found["1.weight"], own[1]) < 1e-9


@pytest.mark.extended
def test_clients_count_by_the_examples_that_they_have_and_not_by_those_of_a_step():
    """Four of 8 examples, whose features are 1, and four of 40 with 2."""
    clients = [(torch.full((n, 4), value), torch.zeros(n).long()) for n, value in ((8, 1), (40, 2))]
    model = nn.Sequential(nn.Linear(4, WIDTH, bias=False), nn.Linear(WIDTH, 2))
    nn.init.constant_(model[0].weight, 0.25)
    found = {
        weights: simulate(
            model,
            [(x.float(), y) for x, y in clients],
            fedproto(1e-9, 5, weights=weights),
            rounds=1,
            batch_size=4,
            evaluate=Evaluate(clients=False),
        )
        .params[0]
        .item()
        for weights in ("uniform", "examples")
    }
    assert found == pytest.approx({"uniform": 1.5, "examples": (8 + 2 * 40) / 48}, rel=1e-5)


@pytest.mark.extended
@pytest.mark.parametrize("correction", [Proximal(0.5), SharpnessAware(0.05)], ids=str)
def test_a_correction_does_not_weigh_features(correction):
    given = {"device": "cpu", "dtype": torch.float64, "evaluate": Evaluate(clients=False)}
    plain, corrected = (
        simulate(small_model(), ragged_clients(), method, 1, 6, **given).params
        for method in (fedproto(0.1, 6), replace(fedproto(0.1, 6), correction=correction))
    )
    assert torch.equal(plain, corrected)


@pytest.mark.extended
def test_without_the_term_it_is_local_training_and_sends_class_means():
    given = {"device": "cpu", "dtype": torch.float64, "participation": 0.6}
    ours, alone = (
        simulate(small_model(), ragged_clients(), strategy, 3, 6, **given)
        for strategy in (fedproto(0.1, 3, ld=0.0, momentum=0.9), local_only(0.1, 3, momentum=0.9))
    )
    assert ours.ledger.uplink_bytes == 3 * 3 * (32 + 8 * 3 * (6 + 1))
    assert alone.ledger.uplink_bytes == 0


@pytest.mark.extended
def test_only_gradients_are_clipped():
    """A bound that no gradient reaches, and every sum of features does."""
    given = {"device": "cpu", "dtype": torch.float64}
    free, clipped = (
        simulate(small_model(), ragged_clients(), fedproto(), 2, clip_norm=norm, **given)
        for norm in (None, 100.0)
    )
    assert torch.equal(free.params, clipped.params)
    assert torch.equal(free.client_model(1)[0].weight, clipped.client_model(1)[0].weight)


def test_numbers_as_targets_are_refused():
    numbers = [(torch.randn(4, 5), torch.randn(4, 3)) for _ in range(2)]
    with pytest.raises(ValueError, match="the targets are not one class for each example: torch"):
        simulate(small_model(), numbers, fedproto(), 1)
