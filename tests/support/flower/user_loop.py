"""A Flower app around a user's own training loop."""

from unittest.mock import patch

import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import strategy_utils
from torch import nn
from torch.nn.functional import cross_entropy

import strategies
from fedlocal.flower import local_round, run_in_process, strategy_of
from fedlocal.flower.user_app.inprocess import faultless
from fedlocal.slots.compress import ErrorFeedback, TopK

K, H, LR = 4, 5, 0.1
METHODS = {
    name: getattr(strategies, name)(LR, H)
    for name in (
        "local_sgd", "vrl_sgd", "scaffold", "slowmo", "bmuf", "double_compression", "easgd",
        "feddyn", "fedprox", "fedopt", "fednova", "qsparse_local_sgd", "fedcm", "fedexp",
    )
}  # fmt: skip
# In an app, the first three have equal weights, and tests compare VRL-SGD with SCAFFOLD.
for name in ("scaffold", "feddyn", "easgd", "vrl_sgd"):
    METHODS[name] = METHODS[name].fill_weights("uniform")
SPARSE = ErrorFeedback(TopK(0.25))
METHODS["two_sided_vrl"] = strategies.vrl_sgd(LR, H, uplink=SPARSE, downlink=SPARSE)


def data():
    rng = torch.Generator().manual_seed(0)
    return [
        (
            torch.randn(8 + k, 6, dtype=torch.float64, generator=rng) + k,
            torch.randint(0, 3, (8 + k,), generator=rng),
        )
        for k in range(K)
    ]


def net(norm=False):
    with torch.random.fork_rng():
        torch.manual_seed(1)
        middle = [nn.BatchNorm1d(5)] if norm else []
        return nn.Sequential(nn.Linear(6, 5), *middle, nn.Tanh(), nn.Linear(5, 3)).double()


def plain_loop(model, x, y, optimiser=torch.optim.SGD, steps=H, **options):
    """A loop that knows nothing of fedlocal."""
    chosen = optimiser(model.parameters(), lr=LR, **options)
    for _ in range(steps):
        chosen.zero_grad()
        loss = cross_entropy(model(x), y)
        loss.backward()
        chosen.step()
    return float(loss.detach())


def skip_waits_for_lost_replies():
    """Let the timeout of Flower's strategies pass in their first pause."""
    pauses = []
    return patch.multiple(strategy_utils, sleep=pauses.append, monotonic=lambda: 1e9 * len(pauses))


def app(
    method,
    rounds=3,
    norm=False,
    loop=plain_loop,
    carry=faultless,
    wrap=lambda one: one,
    mods=(),
    count=None,
    **options,
):
    """Run a Flower app with this loop; return the strategy's result."""
    client, server, results = ClientApp(mods=[*mods]), ServerApp(), []

    @client.train()
    def train(message, context):
        (x, y), model = data()[context.node_config["partition-id"]], net(norm)
        with local_round(method, model, message, context) as local:
            loss = loop(model, x, y)
        return local.reply(len(x) if count is None else count, loss=loss)

    @client.evaluate()
    def evaluate(message, context):
        (x, y), model = data()[context.node_config["partition-id"]], net(norm)
        model.load_state_dict(message.content["arrays"].to_torch_state_dict())
        right = (model.eval()(x).argmax(1) == y).double().mean()
        numbers = MetricRecord({"num-examples": len(x), "accuracy": float(right)})
        return Message(RecordDict({"metrics": numbers}), reply_to=message)

    @server.main()
    def main(grid, context):
        strategy = wrap(strategy_of(method, min_available_nodes=K, **options))
        start = ArrayRecord(net(norm).state_dict())
        results.append(strategy.start(grid, start, num_rounds=rounds))

    with skip_waits_for_lost_replies():
        run_in_process(server, client, K, carry=carry)
    return results[0]


def params(result):
    tensors = result.arrays.to_torch_state_dict()
    return torch.cat([tensors[name].reshape(-1) for name, _ in net().named_parameters()])
