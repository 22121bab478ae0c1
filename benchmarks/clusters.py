"""Clients that fall into groups: FedAvg, IFCA, and FedAvg inside each true group.

    uv run python benchmarks/clusters.py [--rounds 30] [--seeds 3]

20 clients share the 1,797 digits at random. The clients of a group see the pictures turned by the
same angle, or have the same other names of the classes. A client is tested on a fifth of its own
examples, with the model that it has chosen. A cluster counts as found if its clients are a group.
"""

import argparse
from functools import partial

import numpy as np
import torch

import fedlocal
from benchmarks.timing import about, heading, line
from fedlocal.data import digits
from fedlocal.models import mlp
from fedlocal.rounds.evaluations.scoring import Evaluate
from fedlocal.runs.results.result import Result
from fedlocal.slots import Strategy
from strategies.fedavg import fedavg
from strategies.ifca import ifca

Clients = list[tuple[torch.Tensor, torch.Tensor]]
CLIENTS = 20


def clients_of(task: str, groups: int, seed: int) -> Clients:
    """Return the clients; client k is in group k modulo `groups`."""
    data, found = digits(0.0, flat=False), []
    order = np.random.default_rng(seed).permutation(len(data.y_train))
    for k, rows in enumerate(map(torch.from_numpy, np.array_split(order, CLIENTS))):
        x, y, group = data.x_train[rows], data.y_train[rows], k % groups
        if task == "turned":
            x = torch.rot90(x, group * 4 // groups, (2, 3))
        else:
            y = (y + group) % 10
        found.append((x.flatten(1), y))
    return found


def trained(strategy: Strategy, clients: Clients, rounds: int, seed: int) -> Result:
    """Return the result of a run."""
    torch.manual_seed(seed)
    return fedlocal.simulate(
        mlp((64,), 10), clients, strategy, rounds, 10, seed=seed, device="cpu",
        evaluate=Evaluate(clients=True, every=rounds),
    )  # fmt: skip


def accuracy(result: Result) -> float:
    """Return the mean accuracy over the clients."""
    return result.history[-1]["client_accuracy_mean"]


def is_found(result: Result, groups: int) -> bool:
    """Return whether the clusters are the groups."""
    pairs = {(row["client"] % groups, row["cluster"]) for row in result.client_scores}
    return len(pairs) == groups == len({cluster for _, cluster in pairs})


def measured(task: str, groups: int, rounds: int, seeds: int) -> str:
    """Return a line of the table."""
    scores = np.zeros((4, seeds))
    found = np.zeros((2, seeds), dtype=int)
    for seed in range(seeds):
        clients = clients_of(task, groups, seed)
        run = partial(trained, rounds=rounds, seed=seed)
        plain = fedavg(0.1, 10)
        ours = [run(ifca(0.1, 10, groups, spread, seed), clients) for spread in (None, 0.1)]
        inside = [accuracy(run(plain, clients[group::groups])) for group in range(groups)]
        scores[:, seed] = accuracy(run(plain, clients)), *map(accuracy, ours), np.mean(inside)
        found[:, seed] = [is_found(one, groups) for one in ours]
    first, grouped, random, oracle = (f"{each.mean():.3f}" for each in scores)
    grouped, random = (
        f"{score} ({count.sum()} of {seeds})"
        for score, count in zip((grouped, random), found, strict=True)
    )
    return line([task, str(groups), first, grouped, random, oracle])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=30)
    parser.add_argument("--seeds", type=int, default=3)
    args = parser.parse_args()
    print(about("cpu"), end="\n\n")
    names = ["fedavg", "ifca (found)", "ifca, spread=0.1 (found)", "fedavg inside each group"]
    print(heading(["task", "groups", *names]))
    for task in ("turned", "renamed"):
        for groups in (2, 4):
            print(measured(task, groups, args.rounds, args.seeds), flush=True)


if __name__ == "__main__":
    main()
