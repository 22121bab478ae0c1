"""Differences between two executions of the same run: equal to the bit, or by how much.

    uv run python benchmarks/determinism.py [--rounds 30] [--dtype float64] [--skip compiled]

A cell is the largest difference of the final model's parameters, relative to the largest parameter;
"equal" means equal bits. The reference runs all clients as one batch, with direct steps on one
thread of the CPU.
"""

import argparse
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from torch import Tensor

from benchmarks.timing import about, heading, line
from fedlocal.builders.run import build
from fedlocal.rounds.evaluations.evaluated_model import compute_consensus_model
from fedlocal.rounds.progress import initial_progress
from fedlocal.runs.checkpoints.checkpoint import Checkpoint, load_checkpoint, save_checkpoint
from fedlocal.runs.record.description import compute_run_identity
from fedlocal.runs.trainers import run_to_completion
from fedlocal.settings.compose import compose

RUNS = {
    "local SGD": "strategy=local_sgd",
    "VRL-SGD": "strategy=vrl_sgd",
    "unequal clients": "strategy=fedavg strategy.epochs=2 partition=quantity",
    "top-k with error feedback": "strategy=double_compression uplink=topk downlink=topk",
    "8 levels at random": "strategy=double_compression uplink=qsgd uplink.compressor.levels=8",
    "convolutions": "strategy=local_sgd model=cnn dataset.flat=false",
    "asynchronous": "strategy=async_local_sgd clock=exponential",
}


def final(overrides: str) -> Tensor:
    """Return the final consensus model, [P]."""
    sim = build(compose(overrides).cfg).simulation
    return compute_consensus_model(sim, run_to_completion(sim, initial_progress(sim)).state)


def resumed(overrides: str) -> Tensor:
    """Return the same of a run that stopped half-way and went on from its checkpoint."""
    sim = build(compose(overrides).cfg).simulation
    half = run_to_completion(replace(sim, rounds=sim.rounds // 2), initial_progress(sim))
    with TemporaryDirectory() as folder:
        save_checkpoint(Path(folder), Checkpoint(compute_run_identity(sim), half))
        saved = load_checkpoint(Path(folder), sim.start.device)
    assert saved is not None
    return compute_consensus_model(sim, run_to_completion(sim, saved.progress).state)


def with_threads(count: int) -> Callable[[str], Tensor]:
    """Return `final` on this number of threads."""

    def found(overrides: str) -> Tensor:
        torch.set_num_threads(count)
        try:
            return final(overrides)
        finally:
            torch.set_num_threads(1)

    return found


def difference(ours: Tensor, theirs: Tensor) -> str:
    """Describe the largest difference of two models."""
    if torch.equal(ours, theirs):
        return "equal"
    distance = (ours - theirs).abs().max() / theirs.abs().max()
    return f"{float(distance):.0e}"


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=30)
    parser.add_argument("--runs", nargs="+", choices=RUNS, default=list(RUNS), metavar="NAME")
    parser.add_argument("--skip", nargs="+", default=[], help="columns to leave out")
    parser.add_argument("--dtype", choices=("float32", "float64"), default="float32")
    options = parser.parse_args()
    torch.set_num_threads(1)
    others: dict[str, tuple[str, Callable[[str], Tensor]]] = {
        "again": ("runtime.program=direct device=cpu", final),
        "resumed": ("runtime.program=direct device=cpu", resumed),
        "groups of 3": ("runtime.program=direct runtime.clients_per_batch=3 device=cpu", final),
        "loop": ("runtime=loop device=cpu", final),
        "traced": ("runtime.program=recorded device=cpu", final),
        "compiled": ("runtime.program=compiled device=cpu", final),
        "2 threads": ("runtime.program=direct device=cpu", with_threads(2)),
    }
    if torch.cuda.is_available():
        others["GPU"] = ("runtime.program=direct device=cuda", final)
    others = {name: other for name, other in others.items() if name not in options.skip}
    print(about("cpu"))
    print(f"{options.rounds} rounds of 10 local steps, {options.dtype}\n")
    print(heading(["run", *others]))
    for name in options.runs:
        overrides = RUNS[name]
        given = f"{overrides} rounds={options.rounds} dtype={options.dtype}"
        reference = final(f"{given} runtime.program=direct device=cpu")
        found = [of(f"{given} {how}").cpu() for how, of in others.values()]
        cells = [difference(one, reference) for one in found]
        print(line([name, *cells]), flush=True)


if __name__ == "__main__":
    main()
