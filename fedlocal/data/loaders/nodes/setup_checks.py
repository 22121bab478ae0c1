"""Check that a node's data fit a run. An error's type tells whether it may leave the node."""

import re

from fedlocal.data.dataset import Dataset
from fedlocal.data.lazy.collated import CollatedInputs
from fedlocal.data.loaders.nodes.node_dataset import has_float_x_and_scalar_y
from fedlocal.data.tables.columns import BadCell
from fedlocal.utils.errors import list_causes

# Note on every error in loading a machine's local data.
LOADING_ERROR_NOTE = "while loading this site's data"


class SetupError(ValueError):
    """Raised when a deployment machine's data or setup conflicts with the run's settings.

    The message reveals no individual example, so it is safe to send to the server.
    """


class OwnTableError(ValueError):
    """A machine's local table cannot be loaded.

    The message may quote private cell values; `location` locates the error without quoting any.
    """

    @property
    def location(self) -> str:
        """Line and column of the error, as far as they are known."""
        line = re.search(r", line \d+", str(self))
        cell = next((cause for cause in list_causes(self) if isinstance(cause, BadCell)), None)
        return (line[0] if line else "") + ("" if cell is None else f", column {cell.column}")


def check_class_count(path: str, data: Dataset, num_classes: int | None) -> None:
    """Raise `SetupError` if a site's data function lists more or fewer classes than the run has."""
    names = data.preparation and data.preparation.target.classes
    if names and num_classes and len(names) != num_classes:
        raise SetupError(
            f"{path} does not number dataset.num_classes={num_classes} classes; its list of"
            " classes, such as class_to_idx, must include those that this site lacks"
        )


def check_input_shape_and_task(
    path: str, data: Dataset, input_shape: tuple[int, ...] | None, num_classes: int | None
) -> None:
    """Raise `SetupError` if a machine's examples do not fit the run's input shape or task.

    A `input_shape` of None allows examples of any structure. A `num_classes` of None means
    regression.
    """
    x = data.x_train
    y = data.y_train
    if input_shape is not None and not has_float_x_and_scalar_y(data):
        raise SetupError(
            f"{path}: the examples are not read as one tensor of floats with one class or number;"
            " give dataset.structured=true"
        )
    if input_shape is not None and tuple(x.shape[1:]) != input_shape:
        is_gray = x.dim() == 4 and x.shape[1] == 3 and input_shape == (1, *x.shape[2:])
        raise SetupError(
            f"{path}: an input is {list(x.shape[1:])}, dataset.input_shape is {list(input_shape)}"
            + "; dataset.channels=1 reads a folder of images as gray" * is_gray
        )
    if (num_classes is None) != y.is_floating_point() and not isinstance(x, CollatedInputs):
        kind = "numbers" if y.is_floating_point() else "class indices"
        raise SetupError(
            f"{path}: the targets are {kind}, dataset.num_classes is {num_classes}; set it to the"
            " number of classes, or null for regression"
        )
