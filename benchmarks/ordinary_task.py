"""The ordinary federated task in fedlocal, a plain loop, Flower and PFLlib: seconds of a round.

    uv run python benchmarks/ordinary_task.py [--fraction 0.05] [--rounds 3] [--flower]
    uv run --with h5py --with calmsize --with cvxpy python benchmarks/ordinary_task.py --peer PFLLIB

60,000 pictures of 28x28 pixels on 20 clients by Dirichlet 0.1; FedAvg with one local epoch and
batches of 10; two 5x5 convolutions and 512 hidden units. PFLLIB is a clone of TsingZ0/PFLlib.

All programs start from the same model. A client has the same examples and takes as many steps in
each, in another order, so that the losses fall alike; with --fraction 0.003333 every client has one
batch, and they are equal. The programs take turns, round by round, and none evaluates in a round
that is timed.
"""

import argparse
import logging
import os
import signal
import statistics
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from copy import deepcopy
from functools import cache, partial
from multiprocessing import get_context
from multiprocessing.connection import Connection
from pathlib import Path
from subprocess import PIPE, Popen
from tempfile import TemporaryDirectory
from time import perf_counter

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, interpolate
from torch.utils.data import DataLoader, TensorDataset

import fedlocal
from benchmarks.timing import about, heading, interleaved, line, ratios
from fedlocal.data import digits
from fedlocal.flower.host.isolation import RAY_START, build_isolated_env
from partitions.dirichlet import dirichlet
from strategies.fedavg import fedavg

PICTURES, CLIENTS, BATCH, LR = 60_000, 20, 10, 0.005
# Length of the run whose first rounds are timed.
ROUNDS = 100
COLUMNS = ("program", "s a round", "/ fedlocal: pairs (least)", "start and first round, s", "loss")

# Takes the model after a round, and returns when the next one may begin.
Turn = Callable[[Mapping[str, Tensor]], None]


@cache
def clients(fraction: float) -> list[tuple[Tensor, Tensor]]:
    """Return pictures and labels of each client, the same in every process.

    They are scikit-learn's digits, enlarged and repeated. Clients hold whole batches, since some
    programs leave out the rest.
    """
    data = digits(flat=False)
    rows = np.random.default_rng(0).integers(len(data.x_train), size=round(fraction * PICTURES))
    x, y = interpolate(data.x_train, (28, 28))[rows], data.y_train[rows]
    split = dirichlet(y.numpy(), CLIENTS, seed=0, alpha=0.1)
    whole = [held[: len(held) // BATCH * BATCH] for held in split]
    return [(x[held], y[held]) for held in whole]


def cnn() -> nn.Module:
    """Return the initial model; PFLlib's has the same layers and numbers."""
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Conv2d(1, 32, 5), nn.ReLU(), nn.MaxPool2d(2),
        nn.Conv2d(32, 64, 5), nn.ReLU(), nn.MaxPool2d(2),
        nn.Flatten(), nn.Linear(1024, 512), nn.ReLU(), nn.Linear(512, 10),
    )  # fmt: skip


def in_fedlocal(fraction: float, turn: Turn) -> None:
    class Turns(fedlocal.Callback):
        def on_round(self, run):
            turn(run.model.state_dict())

    fedlocal.simulate(
        cnn(), clients(fraction), fedavg(LR, epochs=1), ROUNDS, BATCH, device="cpu",
        evaluate=fedlocal.Evaluate(every=ROUNDS), callbacks=Turns(), progress=False,
    )  # fmt: skip


def in_plain_loop(fraction: float, turn: Turn) -> None:
    model, given = cnn(), clients(fraction)
    total = sum(len(y) for _, y in given)
    for _ in range(ROUNDS):
        mean = {name: torch.zeros_like(value) for name, value in model.state_dict().items()}
        for x, y in given:
            local = deepcopy(model)
            optimiser = torch.optim.SGD(local.parameters(), lr=LR)
            for rows in torch.randperm(len(y)).split(BATCH):
                optimiser.zero_grad()
                cross_entropy(local(x[rows]), y[rows]).backward()
                optimiser.step()
            for name, value in local.state_dict().items():
                mean[name] += value * (len(y) / total)
        model.load_state_dict(mean)
        turn(mean)


class AllOrNothing(FedAvg):
    """Flower's FedAvg, which raises an error where it would continue without a client."""

    def aggregate_train(self, server_round, replies):
        replies = list(replies)
        for reply in replies:
            if reply.has_error():
                raise RuntimeError(reply.error.reason)
        return super().aggregate_train(server_round, replies)


def in_flower(fraction: float, turn: Turn) -> None:
    from flwr.simulation import run_simulation

    logging.getLogger("flwr").setLevel(logging.WARNING)
    server_app = ServerApp()

    @server_app.main()
    def main(grid: Grid, context: Context) -> None:
        def after_round(number: int, arrays: ArrayRecord) -> None:
            if number > 0:
                turn(arrays.to_torch_state_dict())

        strategy = AllOrNothing(fraction_evaluate=0.0, min_available_nodes=CLIENTS)
        arrays, config = ArrayRecord(cnn().state_dict()), ConfigRecord({"fraction": fraction})
        with suppress(EOFError):
            strategy.start(grid, arrays, ROUNDS, train_config=config, evaluate_fn=after_round)

    # As many clients at a time as there are cores.
    run_simulation(
        server_app, client_app, CLIENTS, backend_config={"client_resources": {"num_cpus": 1}}
    )


client_app = ClientApp()


@client_app.train()
def train(message: Message, context: Context) -> Message:
    """Train on the examples of one client, in a process of Flower's engine."""
    model = cnn()
    model.load_state_dict(message.content.array_records["arrays"].to_torch_state_dict())
    fraction = message.content.config_records["config"]["fraction"]
    assert isinstance(fraction, float)
    examples = TensorDataset(*clients(fraction)[int(context.node_config["partition-id"])])
    optimiser = torch.optim.SGD(model.parameters(), lr=LR)
    for x, y in DataLoader(examples, BATCH, shuffle=True):
        optimiser.zero_grad()
        cross_entropy(model(x), y).backward()
        optimiser.step()
    metrics = MetricRecord({"num-examples": len(examples)})
    content = RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics})
    return Message(content, reply_to=message)


class Program:
    """A process that runs one of the functions above and waits after each round."""

    def __init__(self, train: Callable[[float, Turn], None], fraction: float) -> None:
        spawn = get_context("spawn")
        self._pipe, there = spawn.Pipe()
        self._process = spawn.Process(target=_serve, args=(train, fraction, there))
        self._process.start()
        there.close()

    def seconds(self) -> float:
        """Measure the seconds of the next round."""
        began = perf_counter()
        self._pipe.send(None)
        self._model = self._pipe.recv()
        return perf_counter() - began

    def loss(self, fraction: float) -> float:
        """Return the loss on all examples after the last round."""
        model = cnn()
        model.load_state_dict({name: torch.from_numpy(v) for name, v in self._model.items()})
        x, y = map(torch.cat, zip(*clients(fraction), strict=True))
        with torch.no_grad():
            return cross_entropy(torch.cat([model(part) for part in x.split(1000)]), y).item()

    def close(self) -> None:
        self._pipe.close()
        self._process.join(60)
        self._process.terminate()
        self._process.join()


def _serve(train: Callable[[float, Turn], None], fraction: float, pipe: Connection) -> None:
    def turn(model: Mapping[str, Tensor]) -> None:
        pipe.send({name: value.numpy() for name, value in model.items()})
        pipe.recv()

    # The end of the pipe is that of the run, at either side.
    with pipe, suppress(EOFError):
        pipe.recv()
        train(fraction, turn)


class PFLlib:
    """The command of PFLlib's README, which a signal stops after each round."""

    def __init__(self, clone: Path, fraction: float, rounds: int, folder: Path) -> None:
        # It reads ../dataset, and evaluates before round 0 and after the last one that is timed.
        options = f"-data MNIST -m CNN -algo FedAvg -gr {rounds} -eg {rounds} -dev cpu"
        options += f" -nc {CLIENTS} -lbs {BATCH} -lr {LR} -ls 1"
        _write(fraction, folder / "dataset/MNIST")
        (folder / "system").mkdir()
        self._process = Popen(
            [sys.executable, "-u", clone.resolve() / "system/main.py", *options.split()],
            cwd=folder / "system", stdout=PIPE, text=True,
        )  # fmt: skip

    def seconds(self) -> float:
        """Measure the seconds of the next round."""
        began = perf_counter()
        self._process.send_signal(signal.SIGCONT)
        self._line_with("time cost")
        self._process.send_signal(signal.SIGSTOP)
        return perf_counter() - began

    def loss(self, fraction: float) -> float:
        """Return the loss on all examples after the last round."""
        self._process.send_signal(signal.SIGCONT)
        return float(self._line_with("Train Loss").split()[-1])

    def close(self) -> None:
        self._process.kill()
        self._process.wait()

    def _line_with(self, words: str) -> str:
        """Wait until it prints these words."""
        assert self._process.stdout is not None
        for text in self._process.stdout:
            if words in text:
                return text
        raise RuntimeError("PFLlib has ended; its error is above")


def _write(fraction: float, folder: Path) -> None:
    """Write the clients' examples as PFLlib reads them, a file each; it needs a test set too."""
    for kind, most in (("train", None), ("test", BATCH)):
        (folder / kind).mkdir(parents=True)
        for number, (x, y) in enumerate(clients(fraction)):
            examples = np.array({"x": x[:most].numpy(), "y": y[:most].numpy()})
            np.savez_compressed(folder / kind / f"{number}.npz", data=examples)


def starts(
    fraction: float, rounds: int, flower: bool, pfllib: Path | None, folder: Path
) -> dict[str, Callable[[], Program | PFLlib]]:
    """Return a function for each program that starts it."""
    trained = {"fedlocal": in_fedlocal, "plain PyTorch loop": in_plain_loop}
    trained |= {"Flower's simulation engine": in_flower} if flower else {}
    found: dict[str, Callable[[], Program | PFLlib]]
    found = {name: partial(Program, train, fraction) for name, train in trained.items()}
    if pfllib:
        found["PFLlib"] = partial(PFLlib, pfllib, fraction, rounds, folder)
    return found


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--fraction", type=float, default=1.0, help="share of the pictures")
    parser.add_argument("--rounds", type=int, default=3, help="that are timed, after a first one")
    parser.add_argument("--flower", action="store_true", help="also Flower's engine, on Ray")
    parser.add_argument("--peer", type=Path, metavar="PFLLIB", help="clone of PFLlib")
    options = parser.parse_args()
    steps = sum(len(y) for _, y in clients(options.fraction)) // BATCH
    print(about("cpu"))
    print(f"Work: {steps} steps a round.\n", flush=True)
    programs, first = {}, {}
    # Ray's sockets need a short path.
    with TemporaryDirectory(prefix="fl-", dir="/tmp") as home, ExitStack() as stack:
        os.environ |= build_isolated_env(Path(home))
        sys.path.insert(0, RAY_START)
        given = starts(
            options.fraction, options.rounds + 1, options.flower, options.peer, Path(home)
        )
        for name, start in given.items():
            print(f"{name} ...", file=sys.stderr, flush=True)
            began = perf_counter()
            programs[name] = start()
            stack.callback(programs[name].close)
            programs[name].seconds()
            first[name] = perf_counter() - began
        rows = {name: program.seconds for name, program in programs.items()}
        seconds = interleaved(rows, options.rounds)
        print(heading(COLUMNS))
        for name, these in seconds.items():
            print(line([
                name, f"{statistics.median(these):.1f}", ratios(these, seconds["fedlocal"]),
                f"{first[name]:.0f}", f"{programs[name].loss(options.fraction):.4f}",
            ]))  # fmt: skip


if __name__ == "__main__":
    main()
