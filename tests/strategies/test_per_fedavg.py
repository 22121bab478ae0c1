import numpy as np
import pytest
from torch import nn

from fedlocal import Clients
from strategies import fedavg, per_fedavg
from strategies.per_fedavg import LookAhead
from tests.support.problems.least_squares import (
    RUNTIMES,
    distance,
    least_squares,
    linear_gradient,
    repeated_rows,
    simulate,
)
from tests.support.problems.two_clients import of_each

PROBLEM = least_squares()
ROUNDS = 3


@pytest.mark.parametrize(
    ("form", "expected"), [("first_order", (0.955, 1.135)), ("difference", (0.9595, 1.1215))]
)
def test_worked_example(form, expected):
    def step(view, state):
        grad = view.gradient(view.start)
        view = view._replace(second_gradient=view.gradient)
        direction = LookAhead(1, 0.1, form).shared_gradient(grad, view.start, state, view)
        return (view.start - 0.05 * direction).item()

    assert distance(of_each(step, (), ()), expected) < 1e-12


def pairs(client, steps, size, t):
    """Two gradient functions of each step of a client's round, and the Hessian of the first."""
    a, b = map(np.concatenate, (PROBLEM.features, PROBLEM.targets))
    given = np.array([client]), np.array([steps]), size, 0, t
    for rows in Clients.of(PROBLEM.clients).cohort_pairs(*given)[0]:
        halves = rows[::2], rows[1::2]
        # The loss is a mean of squares, without the half.
        first, second = (linear_gradient(2**0.5 * a[half], 2**0.5 * b[half]) for half in halves)
        yield first, second, 2 * a[halves[0]].T @ a[halves[0]] / len(halves[0])


@pytest.mark.extended
@pytest.mark.each_value(keep=["5-difference-vmapped"])
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize("form", ["first_order", "difference"])
@pytest.mark.parametrize("size", [1, 5, None])
def test_follows_the_paper(runtime, form, size):
    strategy = per_fedavg(0.02, 4, 0.05, form)
    given = {"runtime": runtime, "batch_size": size, "batch_order": "round", "loss": nn.MSELoss()}
    result = simulate(PROBLEM, strategy, ROUNDS, client_test=PROBLEM.clients, **given)
    shared = PROBLEM.start
    for t in range(ROUNDS):
        ends = []
        for client in range(len(PROBLEM.sizes)):
            w = shared
            for first, second, hessian in pairs(client, 4, size, t):
                ahead = second(w - 0.05 * first(w))
                w = w - 0.02 * (ahead - 0.05 * hessian @ ahead * (form == "difference"))
            ends.append(w)
        shared = np.average(ends, axis=0, weights=PROBLEM.sizes)
    assert distance(result.params, shared) < 1e-11
    if size is None:
        # Clients are evaluated after a step.
        own = zip(PROBLEM.features, PROBLEM.targets, PROBLEM.gradients, strict=True)
        adapted = [(a, b[:, 0], shared - 0.05 * 2 * g(shared)) for a, b, g in own]
        losses = [np.mean((a @ w - b) ** 2) for a, b, w in adapted]
        assert result.history[-1]["client_loss_mean"] == pytest.approx(np.mean(losses), rel=1e-9)


@pytest.mark.extended
@pytest.mark.parametrize("form", ["first_order", "difference"])
def test_without_a_look_ahead_it_is_fedavg(form):
    # Both mini-batches of a step have the gradient of all examples.
    alike = repeated_rows()
    near = simulate(alike, per_fedavg(0.05, 4, 1e-12, form), ROUNDS)
    assert distance(near.params, simulate(alike, fedavg(0.05, 4), ROUNDS).params) < 1e-10


def test_mistakes():
    with pytest.raises(ValueError, match="form must be first_order or difference"):
        per_fedavg(form="second")  # type: ignore[arg-type]
