"""Time and bytes of a round with and without secure aggregation.

    uv run python benchmarks/secure_round.py [--parameters 10000 10000000] [--rounds 5]

Work: FedAvg on digits, three sites with one client each, H = 1, a float32 perceptron. The server
and the sites run one after another in this process, through Flower's messages but without a
network. Plain and masked rounds take turns. The first round is not counted.
"""

import argparse
from collections.abc import Iterator
from dataclasses import replace
from itertools import islice
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import process_time

from fedlocal.builders.run import build
from fedlocal.flower.client_app import app
from fedlocal.flower.secure.masks import write_throwaway_keys
from fedlocal.flower.server.masked_population import add_secure_aggregation
from fedlocal.flower.server.remote_population import FlowerNodes
from fedlocal.flower.server.run_start import create_site_registry, wait_for_sites
from fedlocal.flower.user_app.inprocess import InProcessGrid
from fedlocal.rounds.simulation import init_run_state
from fedlocal.rounds.single_round import run_single_round
from fedlocal.settings.compose import compose

SITES = 3


def rounds(width: int, masked: bool, keys: str) -> Iterator[tuple[float, int, int]]:
    """Yield the CPU seconds of each round, and the bytes that a site sends and receives."""
    line = (
        f"strategy=fedavg K={SITES} H=1 model.hidden=[{width}] device=cpu evaluate.every=1000"
        f" runtime=flower runtime.secure_aggregation={masked}"
    )
    job, grid = build(compose(line).cfg), InProcessGrid(app, SITES, {"keys": keys})
    with grid.use_run_identity():
        wait_for_sites(job, registry := create_site_registry(job, line, grid, 600), None)
    sim = replace(job.simulation, population=FlowerNodes(registry))
    sim = add_secure_aggregation(sim, registry) if masked else sim
    state = init_run_state(sim)
    while True:
        began = process_time()
        with grid.use_run_identity():
            state, _, record = run_single_round(sim, state)
        yield process_time() - began, record.uplink_bytes[0], record.downlink_bytes[0]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parameters", type=int, nargs="+", default=[10_000, 10_000_000])
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    print("| parameters | masks | CPU seconds | ratio | bytes up | bytes down |")
    print("|---:|---|---:|---:|---:|---:|")
    with TemporaryDirectory() as keys:
        write_throwaway_keys(Path(keys), SITES)
        for wanted in options.parameters:
            # A hidden unit has 64 inputs, a bias and 10 outputs.
            width = round(wanted / 75)
            both = zip(rounds(width, False, keys), rounds(width, True, keys), strict=True)
            turns = [*islice(both, 1, options.rounds + 1)]
            for kind, name in enumerate(("no", "yes")):
                seconds = median(turn[kind][0] for turn in turns)
                ratio = median(turn[kind][0] / turn[0][0] for turn in turns)
                _, up, down = turns[-1][kind]
                cells = f"{seconds:.3g} | {ratio:.2f} | {up:,} | {down:,}"
                print(f"| {75 * width + 10:,} | {name} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
