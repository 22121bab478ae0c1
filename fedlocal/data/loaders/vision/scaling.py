"""Scale the images of a dataset, and remember how."""

from dataclasses import dataclass

from fedlocal.data.dataset import Dataset
from fedlocal.data.loaders.text.stored_vocabulary import DatasetWithVocabulary
from fedlocal.data.pixels import Pixels


@dataclass(frozen=True, eq=False, repr=False)
class ScaledImages(DatasetWithVocabulary):
    """A dataset of floating-point images, (value on the 0..1 scale - mean) / std."""

    scaling: Pixels | None = None


def scaling_of(dataset: Dataset) -> Pixels | None:
    """Return the mean and std by which a model's input images are scaled; None if unknown."""
    return dataset.scaling if isinstance(dataset, ScaledImages) else dataset.pixels
