"""The tasks, methods, grids and seeds of the study, and how it tunes."""

from collections.abc import Callable, Sequence
from itertools import product
from statistics import mean
from typing import NamedTuple

COMMON = (
    "experiment=three_ideas_two_bit redundancy=0 partition.alpha=0.1 steps=600 batch_size=16"
    " dataset=npz dataset.validation_fraction=0.15 evaluate.every=30 evaluate.train_examples=2000"
)
CNN = "model=own model._target_=drift_study.prototypes.small_cnn runtime.executor=vectorized"
LEAK = "strategy._target_=drift_study.prototypes.leaky_vrl_sgd +strategy.keep=0.8"


class Task(NamedTuple):
    """A model, as overrides, on a file of make_data.py."""

    label: str
    dataset: str
    model: str


class Method(NamedTuple):
    """A method, as overrides."""

    label: str
    overrides: str
    clips: bool


class Setting(NamedTuple):
    """The values that are tuned; a threshold of 0 is no clipping."""

    lr: float
    clip_norm: float


TASKS = {
    "fashion_mlp1": Task("Fashion, 1 hidden layer", "fashion14", "model.hidden=[64]"),
    "fashion_mlp3": Task("Fashion, 3 hidden layers", "fashion14", "model.hidden=[64,64,64]"),
    "fashion_cnn": Task("Fashion, CNN", "fashion14", CNN),
    "fashion_bn": Task("Fashion, CNN with BatchNorm", "fashion14", f"{CNN} +model.norm=true"),
    "mnist_mlp1": Task("MNIST, 1 hidden layer", "mnist14", "model.hidden=[64]"),
    "mnist_cnn": Task("MNIST, CNN", "mnist14", CNN),
}
METHODS = {
    "fedavg": Method("FedAvg", "experiment/method=fedavg", False),
    "vrl": Method("VRL-SGD", "experiment/method=vrl_sgd", False),
    "two_bit_fedavg": Method("two-bit FedAvg", "experiment/method=two_bit_fedavg", True),
    "two_bit_vrl": Method("two-bit VRL-SGD", "experiment/method=two_bit_vrl", True),
    "top_vrl": Method("top 10 % VRL-SGD", "experiment/method=combined", True),
    "leak": Method("two-bit leak", f"experiment/method=two_bit_vrl {LEAK}", True),
}
TUNING_SEEDS = (30, 31, 32)
REPORTED_SEEDS = (40, 41, 42, 43, 44)
COMMON_LR = 0.025
COMMON_THRESHOLD = 3.0
LEARNING_RATES = (0.05, 0.1, 0.2, 0.4, 0.8)
THRESHOLDS = (1.5, 3.0, 6.0)
# The accuracy of a run that diverged.
CHANCE = 0.1


def get_common_setting(method: Method) -> Setting:
    """Return the untuned setting of a method."""
    return Setting(COMMON_LR, COMMON_THRESHOLD if method.clips else 0.0)


def tune_method(
    method: Method, validate: Callable[[Setting, int], float]
) -> tuple[Setting, set[str]]:
    """Return the best setting, and those of its fields that are at an edge of the extended grid.

    `validate` returns the validation accuracy of a setting with a seed.
    """

    def find_best(grids: Sequence[Sequence[float]]) -> Setting:
        settings = [Setting(*values) for values in product(*grids)]
        return max(settings, key=lambda one: mean(validate(one, seed) for seed in TUNING_SEEDS))

    grids = [LEARNING_RATES, THRESHOLDS if method.clips else (0.0,)]
    grids = [extend_grid(grid, value) for grid, value in zip(grids, find_best(grids), strict=True)]
    best = find_best(grids)
    fields = zip(best._fields, grids, best, strict=True)
    return best, {name for name, grid, value in fields if extend_grid(grid, value) != grid}


def extend_grid(grid: tuple[float, ...], best: float) -> tuple[float, ...]:
    """Return the grid with one more value beyond its best one, if that is at an edge.

    >>> extend_grid((1, 2, 4), 4), extend_grid((1, 2, 4), 2), extend_grid((0,), 0)
    ((1, 2, 4, 8), (1, 2, 4), (0,))
    """
    if len(grid) == 1:
        return grid
    if best == grid[0]:
        return (best / 2, *grid)
    return (*grid, best * 2) if best == grid[-1] else grid


def list_overrides(task: Task, method: Method, setting: Setting, seed: int) -> list[str]:
    """Return the arguments of `fedlocal` for a run, without the path of its dataset."""
    tuned = f"lr={setting.lr} clip_norm={setting.clip_norm or 'null'}"
    return f"{COMMON} {task.model} {method.overrides} {tuned} seed={seed}".split()
