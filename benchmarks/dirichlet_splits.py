"""Compare fedlocal's Dirichlet partitions with the published ones, on CIFAR's class sizes.

    python benchmarks/dirichlet_splits.py

docs/evidence/differences.md quotes the results.
"""

import numpy as np
from numpy.typing import NDArray

from partitions.dirichlet import dirichlet
from partitions.dirichlet_prior import dirichlet_prior
from partitions.statistics import label_histogram

Counts = NDArray[np.int64]
EXAMPLES = 50_000


def describe(name: str, draws: Counts) -> None:
    """Print means over draws of counts [draws, K, C]."""
    sizes = draws.sum(2)
    skew = np.abs(draws / np.maximum(sizes, 1)[..., None] - 1 / draws.shape[2]).sum(2)
    print(
        f"  {name:12} largest client {sizes.max(1).mean():.0f}, std of sizes"
        f" {sizes.std(1).mean():.0f}, classes per client {(draws > 0).sum(2).mean():.2f},"
        f" L1 distance from uniform classes {skew.mean():.3f}"
    )


def compare_repair(clients: int, alpha: float) -> None:
    """Compare repaired splits with those that a redraw would accept."""
    labels, draws = np.arange(EXAMPLES) % 10, []
    for seed in range(1000):
        split = dirichlet(labels, clients, seed, alpha, self_balancing=True)
        draws.append(label_histogram(split, labels))
    # A repaired client has exactly the minimum size.
    is_kept = np.array(draws).sum(2).min(1) > 10
    print(f"K={clients}, alpha={alpha}: {1 - is_kept.mean():.1%} of the splits are repaired")
    describe("repair", np.array(draws))
    describe("redraw", np.array(draws)[is_kept])


def ours(classes: int, alpha: float) -> Counts:
    """Return 30 draws of `dirichlet_prior` for 100 clients, with `alpha` for each class."""
    labels = np.arange(EXAMPLES) % classes
    splits = (dirichlet_prior(labels, 100, seed, alpha * classes) for seed in range(30))
    return np.array([label_histogram(split, labels) for split in splits])


def compare_reuse(alpha: float, rng: np.random.Generator) -> None:
    """Compare with FL-Simulator, whose classes never run out."""
    theirs = rng.multinomial(500, rng.dirichlet([alpha] * 10, (30, 100)))
    repeated = np.maximum(theirs.sum(1) - 5000, 0).sum(1).mean() / EXAMPLES
    print(f"FL-Simulator, alpha={alpha}: {repeated:.1%} of the examples are repeats")
    describe("theirs", theirs)
    describe("ours", ours(10, alpha))


def compare_example_weights(alpha: float, rng: np.random.Generator) -> None:
    """Compare with FedMLB, which gives each remaining example the weight of its class."""
    theirs = np.zeros((10, 100, 100), dtype=np.int64)
    for counts in theirs:
        left = np.arange(EXAMPLES) % 100
        for row in counts:
            # The 500 earliest of exponential arrivals are a weighted sample without replacement.
            arrivals = rng.exponential(size=len(left)) / rng.dirichlet([alpha] * 100)[left]
            taken, left = np.split(left[arrivals.argpartition(499)], [500])
            row += np.bincount(taken, minlength=100)
    print(f"FedMLB, alpha={alpha}")
    describe("theirs", theirs)
    describe("ours", ours(100, alpha))


if __name__ == "__main__":
    for setting in ((10, 0.5), (16, 0.1), (20, 0.1), (100, 0.1)):
        compare_repair(*setting)
    for concentration in (0.6, 0.3, 0.1):
        compare_reuse(concentration, np.random.default_rng(0))
    compare_example_weights(0.3, np.random.default_rng(0))
