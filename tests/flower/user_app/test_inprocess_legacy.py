"""Apps of Flower's earlier interface: `client_fn`, `server_fn`, NumPyClient, workflows."""

import numpy as np
import pytest
from flwr.app import MetricRecord
from flwr.client import NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import LegacyContext, ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.serverapp import ServerApp

from fedlocal.flower import run_in_process

NODES, ROUNDS = 4, 2
# Client p moves its model by p, and has p + 1 examples.
MOVE = np.average(range(NODES), weights=range(1, NODES + 1))


class Client(NumPyClient):
    """Client that also counts its rounds in its node's state."""

    def __init__(self, context):
        self.context, self.partition = context, context.node_config["partition-id"]

    def fit(self, parameters, config):
        done = self.context.state.get("done", MetricRecord({"rounds": 0}))["rounds"]
        self.context.state["done"] = MetricRecord({"rounds": done + 1})
        moved = [array + self.partition for array in parameters]
        if self.partition == self.context.run_config.get("lost"):
            raise ConnectionError
        return moved, self.partition + 1, {"rounds": done + 1}

    def evaluate(self, parameters, config):
        return float(parameters[0][0]), self.partition + 1, {"partition": self.partition}


def client_fn(context):
    return Client(context).to_client()


class Kept(FedAvg):
    """Flower's FedAvg that keeps what it aggregates."""

    def __init__(self, expected=NODES, **options):
        self.expected = expected
        start = ndarrays_to_parameters([np.zeros(3), np.ones((2, 2))])
        waits = {"min_fit_clients": NODES, "min_available_clients": NODES}
        super().__init__(initial_parameters=start, **waits, **options)
        self.models, self.metrics = [], []

    def aggregate_fit(self, server_round, results, failures):
        assert len(results) == self.expected
        found = super().aggregate_fit(server_round, results, failures)
        self.models.append(parameters_to_ndarrays(found[0]))
        self.metrics.append(sorted(reply.metrics.get("rounds", 0) for _, reply in results))
        return found


def test_client_fn_and_server_fn():
    losses = []

    def keep(metrics):
        losses.append(sorted((count, metric["partition"]) for count, metric in metrics))
        return {}

    strategy = Kept(evaluate_metrics_aggregation_fn=keep)
    server = ServerApp(
        server_fn=lambda context: ServerAppComponents(
            strategy=strategy, config=ServerConfig(num_rounds=context.run_config["rounds"])
        )
    )
    run_in_process(server, ClientApp(client_fn), NODES, {"rounds": ROUNDS})
    for done, (vector, matrix) in enumerate(strategy.models, start=1):
        np.testing.assert_allclose(vector, np.full(3, done * MOVE))
        np.testing.assert_allclose(matrix, np.full((2, 2), 1 + done * MOVE))
    assert strategy.metrics == [[1] * NODES, [2] * NODES]
    assert losses == [[(p + 1, p) for p in range(NODES)]] * ROUNDS


@pytest.mark.extended
@pytest.mark.parametrize("lost", [None, 2])
def test_secure_aggregation(lost):
    """The server receives the mean of the clients that stay, rounded by the protocol."""
    left = [partition for partition in range(NODES) if partition != lost]
    strategy, server = Kept(len(left)), ServerApp()

    @server.main()
    def main(grid, context):
        settings = ServerConfig(num_rounds=ROUNDS)
        legacy = LegacyContext(context=context, config=settings, strategy=strategy)
        masked = SecAggPlusWorkflow(num_shares=NODES, reconstruction_threshold=2, max_weight=NODES)
        DefaultWorkflow(fit_workflow=masked)(grid, legacy)

    config = {} if lost is None else {"lost": lost}
    run_in_process(server, ClientApp(client_fn, mods=[secaggplus_mod]), NODES, config)
    move = np.average(left, weights=[partition + 1 for partition in left])
    for done, (vector, matrix) in enumerate(strategy.models, start=1):
        np.testing.assert_allclose(vector, np.full(3, done * move), atol=1e-4)
        np.testing.assert_allclose(matrix, np.full((2, 2), 1 + done * move), atol=1e-4)
    assert len(strategy.models) == ROUNDS
