"""Write the study's datasets: the first 12,000 training images and all test images, at half size.

python -m drift_study.make_data DIR
"""

import sys
from pathlib import Path

import numpy as np
from torchvision.datasets import MNIST, FashionMNIST

DATASETS = {"fashion14": FashionMNIST, "mnist14": MNIST}
TRAIN_EXAMPLES = 12_000


def halve_images(images: np.ndarray) -> np.ndarray:
    """Average blocks of 2 x 2 pixels of gray images [N, S, S], and add a channel."""
    count, side, _ = images.shape
    blocks = images.reshape(count, 1, side // 2, 2, side // 2, 2)
    return blocks.mean((3, 5), dtype=np.float32)


def write_dataset(name: str, folder: Path) -> None:
    """Write FOLDER/NAME.npz, standardized by the training images."""
    train = DATASETS[name](folder, train=True, download=True)
    test = DATASETS[name](folder, train=False, download=True)
    x_train = halve_images(train.data.numpy()[:TRAIN_EXAMPLES])
    x_test = halve_images(test.data.numpy())
    mean, deviation = x_train.mean(), x_train.std()
    np.savez(
        folder / f"{name}.npz",
        x_train=(x_train - mean) / deviation,
        y_train=train.targets.numpy()[:TRAIN_EXAMPLES],
        x_test=(x_test - mean) / deviation,
        y_test=test.targets.numpy(),
    )


if __name__ == "__main__":
    for dataset in DATASETS:
        write_dataset(dataset, Path(sys.argv[1]))
