"""A user's components with the hooks of 0.5: running sums, and augmentations of masks."""

from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import nn

import fedlocal
from fedlocal.objective.augment import CropFlip, MovesTargets
from fedlocal.slots import ReadsSums
from fedlocal.slots.mixing import WeightedMean
from strategies import fedavg, scaffold

rng = np.random.default_rng(53)
images = [rng.normal(size=(6 + k, 1, 5, 5)) for k in range(3)]
masks = [(x, (x[:, 0] > 0).astype(np.int64)) for x in images]
model = nn.Conv2d(1, 2, 3, padding=1).double()
nn.utils.vector_to_parameters(torch.from_numpy(rng.normal(size=20)), model.parameters())


@dataclass(frozen=True)
class SummedMean(WeightedMean, ReadsSums):
    """The weighted mean, declared to need only running sums."""


@dataclass(frozen=True)
class Rotating(CropFlip):
    """Only the default of a field differs."""

    rotation: float = 30.0


@dataclass(frozen=True)
class Transposing(CropFlip, MovesTargets):
    def apply(self, x, draws):
        return x.transpose(-1, -2)

    def apply_with_targets(self, x, y, draws, targets):
        return x.transpose(-1, -2), y.transpose(-1, -2)


RUNS = {
    "sums": (replace(fedavg(0.1, 2), mixing=SummedMean()), {}),
    "scaffold": (scaffold(0.1, 2, weights="examples"), {"deterministic": False}),
    "rotating": (fedavg(0.1, 2), {"augment": Rotating(padding=1)}),
    "transposing": (fedavg(0.1, 2), {"augment": Transposing()}),
    "private": (fedavg(0.1, 2), {"privacy": fedlocal.ClientPrivacy(noise=0.5)}),
}
for name, (strategy, options) in RUNS.items():
    result = fedlocal.simulate(model, masks, strategy, 3, batch_size=3, device="cpu", **options)
    print(name, *(f"{value:.6f}" for value in result.params[:4].tolist()))
