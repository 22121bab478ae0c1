"""Rounds of methods whose local steps take more work, by those of FedAvg.

    uv run python benchmarks/corrections.py [--models mlp,lenet5,cnn] [--rounds 7]
        [--methods fedprox,vrl_sgd,scaffold,feddyn,mime]

A method is a strategy, or FedAvg with a loss. 10 clients take 10 steps each with batches of 16. The
methods take turns, round by round; the ratio is the median over the turns.
"""

import argparse
import statistics

import strategies
from benchmarks.problems import Cell
from benchmarks.rows import OneRound, ours
from benchmarks.timing import about, heading, interleaved, line, timed
from fedlocal import MOON, FedDecorr, FedLC, FedNTD
from fedlocal.runtime import Vmapped
from strategies import fedavg

METHODS = "fedprox,vrl_sgd,scaffold,feddyn,mime"
LOSSES = {"moon": MOON, "fedntd": FedNTD, "fedlc": FedLC, "feddecorr": FedDecorr}
CLIENTS, STEPS = 10, 10


def one_round(name: str, cell: Cell) -> OneRound:
    """Return a round of a method."""
    runtime = Vmapped(program="recorded")
    if name in LOSSES:
        return ours(fedavg, runtime, cell, LOSSES[name]())
    return ours(getattr(strategies, name), runtime, cell)


def measured(model: str, methods: list[str], rounds: int) -> str:
    """Return a line of the table."""
    cell = Cell(model, CLIENTS, STEPS)
    turns = {name: timed(one_round(name, cell), cell.device) for name in ("fedavg", *methods)}
    # Traces are made in the first round.
    interleaved(turns, 2)
    seconds = interleaved(turns, rounds)
    plain = seconds.pop("fedavg")
    ratios = [
        statistics.median(a / b for a, b in zip(each, plain, strict=True))
        for each in seconds.values()
    ]
    return line([model, f"{1e3 * statistics.median(plain):.1f}", *(f"{r:.2f}" for r in ratios)])


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--models", type=lambda text: text.split(","), default="mlp,lenet5,cnn")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--methods", type=lambda text: text.split(","), default=METHODS)
    options = parser.parse_args()
    print(about("cpu"), "\n", sep="\n")
    print(heading(["model", "FedAvg, ms a round", *options.methods]))
    for model in options.models:
        print(measured(model, options.methods, options.rounds), flush=True)


if __name__ == "__main__":
    main()
