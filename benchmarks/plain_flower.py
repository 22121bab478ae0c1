"""FedAvg on digits as an ordinary Flower app: the default job of fedlocal, for engine_sweep.py."""

from functools import cache

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import partitions

NUM_TRAIN = 1437

client = ClientApp()
server = ServerApp()


def build_model() -> nn.Module:
    return nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))


@cache
def load_data() -> tuple[Tensor, Tensor]:
    images, labels = load_digits(return_X_y=True)
    return torch.tensor(images / 16, dtype=torch.float32), torch.tensor(labels)


@cache
def split_rows(num_clients: int, seed: int) -> list[Tensor]:
    labels = load_data()[1][:NUM_TRAIN].numpy()
    split = partitions.dirichlet(labels, num_clients, alpha=0.1, seed=seed)
    return [torch.tensor(rows) for (rows,) in split.chunks]


@client.train()
def train(message: Message, context: Context) -> Message:
    config = context.run_config
    rows = split_rows(config["clients"], config["seed"])[context.node_config["partition-id"]]
    x, y = load_data()
    model = build_model()
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(config["steps"]):
        batch = rows[torch.randint(len(rows), (32,))]
        optimizer.zero_grad()
        cross_entropy(model(x[batch]), y[batch]).backward()
        optimizer.step()
    records = {
        "arrays": ArrayRecord(model.state_dict()),
        "metrics": MetricRecord({"num-examples": len(rows)}),
    }
    return Message(RecordDict(records), reply_to=message)


@torch.no_grad()
def evaluate(number: int, arrays: ArrayRecord) -> MetricRecord:
    x, y = load_data()
    model = build_model()
    model.load_state_dict(arrays.to_torch_state_dict())
    is_correct = model(x[NUM_TRAIN:]).argmax(1) == y[NUM_TRAIN:]
    return MetricRecord({"accuracy": is_correct.float().mean().item()})


@server.main()
def main(grid: Grid, context: Context) -> None:
    config = context.run_config
    torch.manual_seed(config["seed"])
    count = config["clients"]
    strategy = FedAvg(fraction_evaluate=0.0, min_train_nodes=count, min_available_nodes=count)
    start = ArrayRecord(build_model().state_dict())
    strategy.start(grid, start, num_rounds=config["rounds"], evaluate_fn=evaluate)
