"""Compare the time of a round under `batch_order=epoch` with that under `round`.

    python benchmarks/batch_orders.py

The problem has the size of the default run. Short runs of both orders take turns.
"""

from functools import partial
from itertools import product
from time import process_time

import numpy as np
import torch
from timing import about, heading, interleaved, line, milliseconds, ratios
from torch import nn

import fedlocal
from strategies import local_sgd

EXAMPLES, ROUNDS, TURNS = 1437, 40, 15


def time_round(clients: int, steps: int, order: str) -> float:
    """Return the mean CPU seconds of a round, without the first rounds and the evaluation."""
    torch.manual_seed(0)
    x, y = torch.randn(EXAMPLES, 64), torch.randint(10, (EXAMPLES,))
    data = [*zip(x.tensor_split(clients), y.tensor_split(clients), strict=True)]
    model, ends = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10)), list[float]()
    fedlocal.simulate(
        model, data, local_sgd(0.1, steps), ROUNDS, 16, batch_order=order, device="cpu",
        evaluate=fedlocal.Evaluate(every=ROUNDS), progress=False,
        on_round=lambda _: ends.append(process_time()),
    )  # fmt: skip
    return float(np.diff(ends[4:-1]).mean())


def main() -> None:
    torch.set_num_threads(1)
    print(about("cpu"), end="\n\n")
    print(heading(["K", "H", "epoch, ms (least)", "round, ms (least)", "ratio: pairs (least)"]))
    for clients, steps in product((8, 64), (1, 10)):
        rows = {order: partial(time_round, clients, steps, order) for order in ("epoch", "round")}
        both = interleaved(rows, TURNS).values()
        print(line([clients, steps, *map(milliseconds, both), ratios(*both)]), flush=True)


if __name__ == "__main__":
    main()
