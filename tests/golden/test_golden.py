"""Golden runs: ten rounds of every strategy, kept as numbers that a person can read.

They guard against change by accident and prove nothing by themselves; the oracles do. Rewrite with
WRITE_GOLDEN=1 and say so in the changelog under Numerics.
"""

from pathlib import Path

import pytest
import torch

import fedlocal
from fedlocal import Evaluate
from tests.support.golden import check_golden
from tests.support.initial_weights import portable_weights  # noqa: F401 - fixture
from tests.support.problems.least_squares import half_squared_error, least_squares
from tests.support.problems.ragged import model_for, ragged_clients
from tests.support.strategies_in_conf import BY_EXAMPLES, NAMES, state_weights, strategy_of

GOLDEN = Path(__file__).parent


def run(name: str, **settings) -> dict[str, list[float]]:
    weights = state_weights(name, "examples" if name in BY_EXAMPLES else "uniform")
    problem, strategy = least_squares(), strategy_of(name, "lr=0.05", *weights)
    model, clients, loss = problem.model(), problem.clients, half_squared_error
    if strategy.mixing.exchanges is not None or strategy.adapters is not None:
        # It needs classes, or adapters. Normal draws in float32 depend on the processor.
        model = model_for(strategy)
        clients = ragged_clients(torch.float64)
        loss = None
    result = fedlocal.simulate(
        model,
        clients,
        strategy,
        rounds=10,
        batch_size=3,
        loss=loss,
        seed=5,
        device="cpu",
        dtype=torch.float64,
        evaluate=Evaluate(clients=False),
        **settings,
    )
    history = result.history
    return {
        "train_loss": [row["train_loss"] for row in history],
        "local_loss": [row["local_loss"] for row in history],
        "uplink_bytes": [row["uplink_bytes"] for row in history],
        "downlink_bytes": [row["downlink_bytes"] for row in history],
        "sim_seconds": [row["sim_seconds"] for row in history],
        "params": result.params.tolist(),
    }


@pytest.mark.smoke
@pytest.mark.usefixtures("portable_weights")
@pytest.mark.parametrize("name", NAMES)
def test_golden(name):
    clock = fedlocal.Clock(gradients_per_step=1)
    check_golden(GOLDEN, name, run(name, batch_order="round", clock=clock))


@pytest.mark.parametrize("name", ["fedavg", "vrl_sgd", "fedsam", "ditto", "async_local_sgd"])
def test_golden_with_default_settings(name):
    check_golden(GOLDEN / "defaults", name, run(name))
