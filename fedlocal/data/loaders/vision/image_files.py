"""Decode image files: all at once into an array that may be cached, or for each batch."""

import os
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.data.arrays import check_data_fits_in_memory
from fedlocal.data.lazy.examples import LazyDataset, LazyExamples, hash_file_names_and_sizes
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.data.lazy.stream import ExampleStream, PairBatch, concat_pair_batches
from fedlocal.data.pixels import Pixels, has_high_bit_depth, standardize_uint8_images
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.files.reading import FileRefused, require_regular_file, wrap_parse_errors
from fedlocal.utils.files.writing import write_atomically
from fedlocal.utils.run_warnings import get_logger

if TYPE_CHECKING:
    from PIL.Image import Image

    # Resizes an image to a square of the given size: `stretch` or `crop`.
    Fit = Callable[[Image, int], Image]

log = get_logger(__name__)

# Allowed formats, detected by content. For PostScript, Pillow would run an external program.
_ALLOWED_FORMATS = ("BMP", "GIF", "JPEG", "PNG", "PPM", "TIFF", "WEBP")
# Images that are decoded together: a bad image ends the work soon, and a block takes little memory.
_BLOCK_SIZE = 256

# Red, green and blue, 0..255. An empty tuple discards the alpha channel.
Color = tuple[int, int, int] | tuple[()]


class UnequalSizes(ValueError):
    """Raised when images differ in size, and no size to resize them to is given."""


def read_rgb(file: Path, background: Color | None = None) -> tuple[Image, str]:
    """Read one image as RGB, and return it with the Pillow mode of the file.

    It stays as it is stored: a rotation that a camera has noted (EXIF) is not applied.

    Args:
        file: Path of the image.
        background: Background color for transparent pixels; None rejects them.

    Raises:
        ValueError: More than 8 bits a channel, transparent pixels, several frames, or a file that
            cannot be read.
    """
    from PIL import Image

    with (
        wrap_parse_errors(file, "an image", "save or download it again"),
        Image.open(require_regular_file(file), formats=_ALLOWED_FORMATS) as image,
    ):
        if has_high_bit_depth(image):
            raise FileRefused(
                f"{file} has more than 8 bits per channel (mode {image.mode}), which RGB cannot"
                " represent; convert it to 8 bits per channel, or load the raw values with"
                " dataset=npz"
            )
        # A camera's MPO is a JPEG with previews behind it.
        frames = getattr(image, "n_frames", 1)
        if frames > 1 and image.format != "MPO":
            raise FileRefused(f"{file} has {frames} frames; an image of one frame is needed")
        if background == () or not image.has_transparency_data:
            return image.convert("RGB"), image.mode
        layer = image.convert("RGBA")
        if layer.getchannel("A").getextrema() != (255, 255):
            if background is None:
                raise FileRefused(
                    f"{file} has transparent pixels; set a background color with imagefolder"
                    " dataset.background=[255,255,255], or convert it to RGB"
                )
            layer = Image.alpha_composite(Image.new("RGBA", layer.size, (*background, 255)), layer)
        return layer.convert("RGB"), image.mode


def convert_to_array(image: Image, channels: int) -> NDArray[np.uint8]:
    """Return an RGB image as [channels, H, W]; one channel is its luma, which keeps gray values."""
    pixels = np.array(image.convert("L") if channels == 1 else image)
    return np.atleast_3d(pixels).transpose(2, 0, 1)


def read_images(
    dataset_name: str,
    files: Sequence[Path],
    size: int | None,
    resize: Fit,
    cache_folder: str | Path | None = None,
    background: Color | None = None,
    channels: int = 3,
) -> Tensor:
    """Return the images as uint8 [n, channels, size, size], decoded on all cores.

    Args:
        dataset_name: The dataset's name, for messages.
        files: Paths of the images, in output order.
        size: Height and width in pixels; None keeps the size of the files, which must be equal.
        resize: The function that resizes an image to a square: `stretch` or `crop`.
        cache_folder: Folder that caches the decoded images for the next run, in an .npy file keyed
            by the files' paths, sizes and modification times, `size` and `resize`. The cache is
            memory-mapped, so that data larger than memory still run on the CPU. None disables the
            cache.
        background: RGB color behind transparent pixels; None rejects images that have any. It is
            not supported together with `cache_folder`.
        channels: 3 for RGB, or 1 for gray, which is not supported together with `cache_folder`.

    Raises:
        ValueError: An image cannot be read as 8-bit RGB, or the images do not fit into memory.
    """
    width, height = read_rgb(files[0], background)[0].size if size is None else (size, size)
    shape = (len(files), channels, height, width)
    if cache_folder is None:
        check_data_fits_in_memory(
            f"dataset {dataset_name} at size={height}", len(files), channels * height * width
        )
        images = np.empty(shape, dtype=np.uint8)
        blocks = _decode_blocks(dataset_name, files, size, resize, shape, background)
        for first, block in zip(range(0, len(files), _BLOCK_SIZE), blocks, strict=True):
            images[first : first + len(block)] = block
        return torch.from_numpy(images)
    folder = Path(cache_folder).expanduser()
    cache_file = folder / f"{dataset_name}-{size}-{_compute_cache_key(files, resize)}.npy"
    if not cache_file.exists():
        folder.mkdir(parents=True, exist_ok=True)

        def write(draft: Path) -> None:
            # Not mapped: after an error, Windows could not delete the file.
            with draft.open("wb") as file:
                header = {"descr": "|u1", "fortran_order": False, "shape": shape}
                np.lib.format.write_array_header_1_0(file, header)
                for block in _decode_blocks(dataset_name, files, size, resize, shape):
                    file.write(block.data)

        write_atomically(cache_file, write)
    # Copy on write: torch has no tensors that cannot be written to.
    with wrap_parse_errors(cache_file, "a cache of decoded images", "delete it"):
        return torch.from_numpy(np.load(require_regular_file(cache_file), mmap_mode="c"))


def _compute_cache_key(files: Sequence[Path], resize: Fit) -> str:
    """Hash the files' paths, sizes and modification times, and the resize function's name."""
    stats = ((file.absolute(), file.stat()) for file in files)
    listing = "\n".join(f"{file} {stat.st_size} {stat.st_mtime_ns}" for file, stat in stats)
    return sha256(f"{resize.__name__}\n{listing}".encode()).hexdigest()[:16]


def _decode_blocks(
    dataset_name: str,
    files: Sequence[Path],
    size: int | None,
    resize: Fit,
    shape: tuple[int, ...],
    background: Color | None = None,
) -> Iterator[NDArray[np.uint8]]:
    """Decode and resize image files in parallel threads; yield them in blocks of `_BLOCK_SIZE`.

    `shape` is that of all images, [n, channels, height, width]; see `read_images` for the rest.
    """

    def decode_file(row: int, pixels: NDArray[np.uint8]) -> str:
        """Decode one file into `pixels`, and return its Pillow mode."""
        try:
            image, mode = read_rgb(files[row], background)
        except ValueError as error:
            raise ValueError(f"dataset {dataset_name}: {error}") from error
        image = image if size is None else resize(image, size)
        if (image.height, image.width) != shape[2:]:
            raise UnequalSizes(
                f"{files[row]} is {image.width} x {image.height} but {files[0]} is"
                f" {shape[3]} x {shape[2]}; all images must have one size, or the run"
                " needs dataset.size"
            )
        pixels[:] = convert_to_array(image, shape[1])
        return mode

    modes: list[str] = []
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        for first in range(0, len(files), _BLOCK_SIZE):
            rows = range(first, min(first + _BLOCK_SIZE, len(files)))
            block = np.empty((len(rows), *shape[1:]), dtype=np.uint8)
            modes += pool.map(decode_file, rows, block)
            yield block
    if "CMYK" in modes:
        log.warning(
            "dataset %s: %d images are CMYK, the first is %s; they became RGB without a color"
            " profile",
            dataset_name,
            modes.count("CMYK"),
            files[modes.index("CMYK")],
        )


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
        x = standardize_uint8_images(batch.x.numpy(), scaling.mean, scaling.std)
        return batch._replace(x=x)
