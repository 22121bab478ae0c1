"""Dataset loaders; each is named after its value of `dataset=` and returns a `Dataset`.

docs/contributing/checklists.md lists the steps to add a loader.

`extract_features` is not a loader: it writes the features of a dataset to a file for `npz`.

Importing this package loads torch and numpy only: scikit-learn and torchvision are imported
inside the function that needs them.
"""

from fedlocal.data.dataset import Dataset
from fedlocal.data.flwr_partitioner import flwr_partition
from fedlocal.data.loaders.heart_disease import flamby_heart, heart_disease
from fedlocal.data.loaders.hub.flwrlabs import femnist, shakespeare
from fedlocal.data.loaders.hub.loader import huggingface
from fedlocal.data.loaders.leaf import leaf
from fedlocal.data.loaders.libsvm import libsvm
from fedlocal.data.loaders.nodes.on_nodes import on_nodes
from fedlocal.data.loaders.npz import npz
from fedlocal.data.loaders.offline import digits, quadratic, synthetic
from fedlocal.data.loaders.text.characters import text, tiny_shakespeare
from fedlocal.data.loaders.text.instructions import instructions
from fedlocal.data.loaders.text.text_csv import text_csv
from fedlocal.data.loaders.text.tokens import tokens
from fedlocal.data.loaders.vision.features import extract_features
from fedlocal.data.loaders.vision.imagefolder import imagefolder
from fedlocal.data.loaders.vision.imagenet import imagenet, tiny_imagenet
from fedlocal.data.loaders.vision.torchvision_sets import (
    cifar10,
    cifar100,
    emnist,
    fashion_mnist,
    kmnist,
    mnist,
    svhn,
)
from fedlocal.data.tables.table import Table, csv, read_table

__all__ = [
    "Dataset",
    "Table",
    "cifar10",
    "cifar100",
    "csv",
    "digits",
    "emnist",
    "extract_features",
    "fashion_mnist",
    "femnist",
    "flamby_heart",
    "flwr_partition",
    "heart_disease",
    "huggingface",
    "imagefolder",
    "imagenet",
    "instructions",
    "kmnist",
    "leaf",
    "libsvm",
    "mnist",
    "npz",
    "on_nodes",
    "quadratic",
    "read_table",
    "shakespeare",
    "svhn",
    "synthetic",
    "text",
    "text_csv",
    "tiny_imagenet",
    "tiny_shakespeare",
    "tokens",
]
