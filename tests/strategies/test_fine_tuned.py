import numpy as np
import pytest
import torch

from strategies import fedavg, fine_tuned
from tests.support.problems.least_squares import RUNTIMES, least_squares, simulate

PROBLEM = least_squares()


def evaluated(strategy, **options):
    return simulate(PROBLEM, strategy, 3, client_test=PROBLEM.clients, **options)


def losses_after(steps, lr, x):
    """Mean loss of the clients on their own examples, after some steps from x."""
    found = []
    for gradient, a, b in zip(PROBLEM.gradients, PROBLEM.features, PROBLEM.targets, strict=True):
        own = x
        for _ in range(steps):
            own = own - lr * gradient(own)
        found.append(0.5 * np.mean((a @ own - b[:, 0]) ** 2))
    return np.mean(found)


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize(("steps", "own_lr"), [(0, None), (3, None), (5, 0.02)])
def test_clients_take_steps_before_they_are_evaluated(runtime, steps, own_lr):
    result = evaluated(fine_tuned(0.05, 4, steps, own_lr), runtime=runtime)
    x, row = result.params.numpy(), result.history[-1]
    own, shared = losses_after(steps, own_lr or 0.05, x), losses_after(0, 0, x)
    assert row["client_loss_mean"] == pytest.approx(own, rel=1e-12)
    assert row["global_client_loss_mean"] == pytest.approx(shared, rel=1e-12)


@pytest.mark.extended
def test_the_shared_model_is_that_of_fedavg():
    tuned = evaluated(fine_tuned(0.05, 4, momentum=0.9), participation=0.6, batch_size=3)
    plain = evaluated(fedavg(0.05, 4, momentum=0.9), participation=0.6, batch_size=3)
    assert torch.equal(tuned.params, plain.params)


def test_mistakes():
    with pytest.raises(ValueError, match="tuning_steps must be a whole number >= 0"):
        fine_tuned(tuning_steps=-1)
