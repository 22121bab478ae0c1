"""A map-style dataset of one client's training examples in a round."""

from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import get_worker_info

from fedlocal.data.lazy.examples import BatchRequest
from fedlocal.data.lazy.sources import ExampleDataset, ExampleSet
from fedlocal.data.lazy.structures import is_flat_xy_pair
from fedlocal.methods.errors import MethodError
from fedlocal.objective.augment import Augment, DenseTargets, NoAugment
from fedlocal.objective.steps.batch_reader import augment_batch
from fedlocal.utils.arrays import IntArray


class TrainingDataset(ExampleDataset):
    """A client's training examples, with new random transforms and augmentation on each read.

    Attributes:
        was_read: Whether this process has read an example.
    """

    def __init__(
        self,
        examples: ExampleSet,
        augment: Augment,
        dense: DenseTargets | None,
        rng: np.random.Generator,
    ) -> None:
        super().__init__(examples)
        self._augment = augment
        self._dense = dense
        self._rng = rng
        self.was_read = False

    def collate_fn(self, items: list[Any]) -> Any:
        return self.open_reader().collate(items, int(self._create_rng().integers(1 << 32)))

    def _read_items(self, positions: IntArray) -> list[Any]:
        self.was_read = True
        rng = self._create_rng()
        seeds = rng.integers(1 << 32, size=len(positions))
        items = self.open_reader().read(BatchRequest(positions, seeds))
        if self._augment == NoAugment():
            return items
        return [self._augment_item(item, rng) for item in items]

    def _augment_item(self, item: Any, rng: np.random.Generator) -> tuple[Tensor, Any]:
        """Augment one (image, target) pair; a dense target, such as a mask, is transformed too."""
        if not is_flat_xy_pair(item) or not isinstance(item[0], Tensor):
            raise MethodError(
                f"augment={self._augment} needs examples (image, target) with a tensor as the"
                " image; iterate over client.loader(), or transform the examples in their Dataset"
            )
        image, target = item
        height, width = image.shape[-2:]
        draws = torch.tensor(self._augment.draw(rng, 1, 1, (height, width))[0], device="cpu")
        if self._dense is None:
            return self._augment.apply(image[None], draws)[0], target
        targets = torch.as_tensor(target)[None]
        images, targets = augment_batch(self._augment, self._dense, image[None], targets, draws)
        return images[0], targets[0]

    def _create_rng(self) -> np.random.Generator:
        """Return a new random generator that differs between calls and `DataLoader` workers."""
        # All workers of all epochs begin with a copy of the same generator.
        worker = get_worker_info()
        seed = int(self._rng.integers(1 << 63))
        return np.random.default_rng([seed, worker.seed if worker else 0])
