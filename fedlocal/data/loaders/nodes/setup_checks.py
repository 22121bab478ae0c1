"""Check that a node's data fit a run, with errors that say what may leave the node."""

import re

from fedlocal.data.dataset import Dataset
from fedlocal.data.lazy.collated import CollatedInputs
from fedlocal.data.loaders.nodes.node_dataset import (
    is_plain,
)
from fedlocal.data.tables.columns import BadCell

# Note on every error in loading a machine's own data.
LOADING_NOTE = "while loading this site's data"


class SetupError(ValueError):
    """A machine does not fit a run. The message says nothing about single examples."""


class OwnTableError(ValueError):
    """A machine's table cannot be used. The message may quote its cells, and `where` does not."""

    @property
    def where(self) -> str:
        """Line and column of the error, as far as they are known."""
        line = re.search(r", line \d+", str(self))
        cell = self.__cause__
        while cell is not None and not isinstance(cell, BadCell):
            cell = cell.__cause__
        return (line[0] if line else "") + ("" if cell is None else f", column {cell.column}")


def check_class_count(path: str, data: Dataset, num_classes: int | None) -> None:
    """Compare the classes that a site's function lists with the run's number of classes."""
    names = data.preparation and data.preparation.target.classes
    if names and num_classes and len(names) != num_classes:
        raise SetupError(
            f"{path} does not number dataset.num_classes={num_classes} classes; its list of"
            " classes, such as class_to_idx, must include those that this site lacks"
        )


def check_examples(
    path: str, data: Dataset, shape: tuple[int, ...] | None, num_classes: int | None
) -> None:
    """Compare a machine's examples with the run's settings; a `shape` of None allows any form."""
    x = data.x_train
    y = data.y_train
    if shape is not None and not is_plain(data):
        raise SetupError(
            f"{path}: the examples are not read as one tensor of floats with one class or number;"
            " give dataset.structured=true"
        )
    if shape is not None and tuple(x.shape[1:]) != shape:
        raise SetupError(
            f"{path}: an input is {list(x.shape[1:])}, dataset.input_shape is {list(shape)}"
        )
    if (num_classes is None) != y.is_floating_point() and not isinstance(x, CollatedInputs):
        kind = "numbers" if y.is_floating_point() else "class indices"
        raise SetupError(
            f"{path}: the targets are {kind}, dataset.num_classes is {num_classes}; set it to the"
            " number of classes, or null for regression"
        )
