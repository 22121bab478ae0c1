"""Stream image files, which are decoded whenever a batch needs them."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from fedlocal.data.lazy.examples import LazyDataset, LazyExamples, hash_file_names_and_sizes
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.data.lazy.stream import ExampleStream, PairBatch, concat_pair_batches
from fedlocal.data.loaders.vision.image_cache import Color, convert_to_array, read_rgb
from fedlocal.data.pixels import Pixels, standardize_uint8_images
from fedlocal.utils.arrays import IntArray

if TYPE_CHECKING:
    from fedlocal.data.loaders.vision.image_cache import Fit


@dataclass(frozen=True, eq=False)
class ImageFiles:
    """A map-style dataset of labeled image files, which are decoded and resized on each access.

    The pixels are identical to those that `read_images` loads into memory.

    Attributes:
        files: Paths of the images, as strings, which take a quarter of the memory of `Path`s.
        labels: Their classes, [n].
        size: Height and width in pixels; None keeps the size of the files.
        fit: The resize function, `stretch` or `crop`.
        background: RGB color behind transparent pixels; None rejects images that have any.
        scaling: Mean and std with which batches are normalized to floats; None keeps them uint8.
        channels: 3 for RGB, or 1 for gray.
    """

    files: Sequence[str]
    labels: IntArray
    size: int | None
    fit: Fit
    background: Color | None = None
    scaling: Pixels | None = None
    channels: int = 3

    def __len__(self) -> int:
        return len(self.files)

    def __getitem__(self, row: int) -> PairBatch:
        image, _ = read_rgb(Path(self.files[row]), self.background)
        fitted = image if self.size is None else self.fit(image, self.size)
        x = torch.from_numpy(convert_to_array(fitted, self.channels))[None].contiguous()
        return PairBatch(x, torch.tensor(self.labels[row : row + 1]), self.files[row])

    def open_stream(self, name: str, workers: int) -> Tensor:
        """Return the images as streamed inputs, [n, channels, height, width].

        Raises:
            ValueError: One of the images that are sampled at the start is refused.
        """
        if not len(self):
            return torch.empty(0, self.channels, self.size or 0, self.size or 0)
        source = LazyExamples([LazyDataset(f"dataset {name}", self, self._collate)])
        labels = torch.tensor(self.labels)
        return StreamedInputs.from_stream(
            ExampleStream(source, workers, labels, hash_file_names_and_sizes(self.files))
        )

    def _collate(self, examples: list[PairBatch]) -> PairBatch:
        """Stack examples into a batch, and standardize the images if `scaling` is set."""
        batch = concat_pair_batches(examples)
        scaling = self.scaling
        if scaling is None:
            return batch
        return batch._replace(
            x=standardize_uint8_images(batch.x.numpy(), scaling.mean, scaling.std)
        )
