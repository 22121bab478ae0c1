"""FedAvg on a case as an ordinary Flower app, with a SuperNode for each client.

Its workers share one GPU, and keep their model and the examples there between messages.
"""

import sys
from functools import cache
from pathlib import Path

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from torch.nn.functional import cross_entropy

from benchmarks.engine_sweep import check_line
from benchmarks.gpu_box.jobs import RoundClock
from benchmarks.gpu_rounds.cases import LEARNING_RATE, Task, create_task
from benchmarks.gpu_rounds.with_fedlocal import PLANNED_ROUNDS
from fedlocal.flower.engine.engine import PlacedEngine, run_app
from fedlocal.flower.host.app_bundle import write_app

MODULE = "benchmarks.gpu_box.plain_app"

client = ClientApp()
server = ServerApp()


@cache
def load_task(name: str, is_tiny: bool, device: str) -> Task:
    task = create_task(name, is_tiny, torch.device(device))
    return task._replace(model=task.model.to(device), x=task.x.to(device), y=task.y.to(device))


@client.train()
def train(message: Message, context: Context) -> Message:
    config = context.run_config
    task = load_task(config["case"], config["tiny"], config["device"])
    index = int(context.node_config["partition-id"])
    x, y = task.x.split(task.sizes)[index], task.y.split(task.sizes)[index]
    task.model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    optimizer = torch.optim.SGD(task.model.parameters(), lr=LEARNING_RATE)
    for inputs, targets in zip(x.split(task.case.batch), y.split(task.case.batch), strict=True):
        optimizer.zero_grad()
        cross_entropy(task.model(inputs), targets).backward()
        optimizer.step()
    records = {
        "arrays": ArrayRecord(task.model.state_dict()),
        "metrics": MetricRecord({"num-examples": len(y)}),
    }
    return Message(RecordDict(records), reply_to=message)


@server.main()
def serve(grid: Grid, context: Context) -> None:
    config = context.run_config
    task = create_task(config["case"], config["tiny"], torch.device("cpu"))
    clock = RoundClock(config["folder"])

    def end_round(number: int, arrays: ArrayRecord) -> None:
        # Flower also evaluates the initial model.
        if number:
            clock.log({"round": number})

    count = task.case.clients
    strategy = FedAvg(fraction_evaluate=0.0, min_train_nodes=count, min_available_nodes=count)
    start = ArrayRecord(task.model.state_dict())
    strategy.start(grid, start, num_rounds=PLANNED_ROUNDS, evaluate_fn=end_round)


def run_plain_app(case: str, size: str, device: str, workers: str, folder: str) -> None:
    """Train until this process is killed; `size` is "tiny" or "full"."""
    config = {"case": case, "tiny": size == "tiny", "device": device, "folder": folder}
    app = write_app(Path(folder, "app"), "plain", f"{MODULE}:server", f"{MODULE}:client", config)
    clients = create_task(case, size == "tiny", torch.device("cpu")).case.clients
    num_gpus = int(device == "cuda")
    # A little less than an equal share, which Flower rounds to float32.
    share = num_gpus * 0.999 / int(workers)
    run_app(app, PlacedEngine(clients, 1, share, int(workers), num_gpus), check_line)


if __name__ == "__main__":
    run_plain_app(*sys.argv[1:])
