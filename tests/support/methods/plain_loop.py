"""Run the hooks of a method on live objects, with a model for each client and full batches."""

from copy import deepcopy
from types import SimpleNamespace

from torch.nn import functional as F

from tests.support.methods.problem import SIZES, draw_clients


def run_plainly(method, model, rounds):
    """Return the global model; the server averages the replies by the numbers of examples."""
    server, clients = deepcopy(model), []
    for k, batch in enumerate(draw_clients()):
        client = SimpleNamespace(id=k, model=deepcopy(model), state={}, loss=F.cross_entropy)
        client.batches = ([batch] * method.period).copy
        method.setup_client(client)
        clients.append(client)
    for _ in range(rounds):
        replies = [method.train(client, deepcopy(server.state_dict())) for client in clients]
        server.load_state_dict(average_states(replies), strict=False)
    return server


def average_states(states, weights=SIZES):
    pairs = [*zip(weights, states, strict=True)]
    return {name: sum(n * one[name] for n, one in pairs) / sum(weights) for name in states[0]}
