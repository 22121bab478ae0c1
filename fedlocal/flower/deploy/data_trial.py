"""Read a site's data for `fedlocal-deploy doctor`, and describe them."""

from functools import partial
from traceback import print_exception

from fedlocal.data.dataset import Dataset
from fedlocal.data.lazy.inputs import CollatedInputs
from fedlocal.data.loaders.nodes.input_summary import format_input_statistics
from fedlocal.data.loaders.nodes.local_files import read_local_dataset
from fedlocal.data.loaders.nodes.node_dataset import (
    has_float_x_and_scalar_y,
    list_input_column_names,
)
from fedlocal.data.loaders.nodes.site_function import (
    TABLE_REQUIRED_MESSAGE,
    load_from_function,
    parse_function_path,
)
from fedlocal.data.loaders.vision.image_files import UnequalSizes
from fedlocal.data.tables.columns import format_name_list
from fedlocal.flower.host.event_log import describe_error

# Height and width at which images of different sizes are summarized.
_IMAGE_SIZE = 224
_MAX_LISTED_COLUMNS = 100


def summarize_site_data(
    data_source: str,
    classes_path: str | None,
    preprocessing_path: str | None,
    has_pinned_preprocessing: bool,
) -> str:
    """Load a site's data and summarize them; raise ValueError or OSError if they are unusable.

    `data_source` is a path, or a loading function as FILE.py:NAME. `classes_path` names the file
    with all class names. A site with a pinned preprocessing file (`allow.preparation`) cannot use a
    loading function.
    """
    if parse_function_path(data_source)[1]:
        if has_pinned_preprocessing:
            raise ValueError(f"{data_source}: {TABLE_REQUIRED_MESSAGE}")
        return _summarize_custom_loader_data(data_source)
    read = partial(
        read_local_dataset, data_source, classes_path, columns=preprocessing_path, may_split=True
    )
    try:
        return _describe_data(read())
    except UnequalSizes:
        # This finds a damaged file, which the sample of a stream may miss.
        read(size=1)
        resized = read(size=_IMAGE_SIZE, stream=True)
        return _describe_data(resized, "of different sizes (a run needs dataset.size)")


def _summarize_custom_loader_data(loader_reference: str) -> str:
    """Call a site's data loading function, given as FILE.py:NAME, and summarize its dataset."""
    try:
        dataset = load_from_function(loader_reference, stream=True, has_loss=True)
    except Exception as error:
        print_exception(error)
        raise ValueError(f"{loader_reference} fails with {describe_error(error)}") from error
    summary = (
        _describe_data(dataset)
        if has_float_x_and_scalar_y(dataset)
        else _describe_structured_data(dataset)
    )
    for kind, names in zip(("inputs", "targets"), dataset.columns, strict=True):
        if names:
            summary += f"; the {kind} are {format_name_list(names, _MAX_LISTED_COLUMNS)}"
    return summary


def _describe_structured_data(dataset: Dataset) -> str:
    """Return a one-line summary of a dataset with structured examples.

    These are anything other than one float tensor with a scalar target. The line also says
    that a run on these data needs `dataset.structured=true`.
    """
    x = dataset.x_train
    shape = "" if isinstance(x, CollatedInputs) else f" {list(x.shape[1:])}"
    num_train = len(x)
    num_test = 0 if dataset.y_test is None else len(dataset.y_test)
    sizes = f"{num_train} examples{shape}, {num_test} test examples"
    return f"{sizes}; a run needs dataset.structured=true; {format_input_statistics(x)}"


def _describe_data(dataset: Dataset, shape_text: str = "") -> str:
    """Return a one-line summary of a dataset; `shape_text`, if given, replaces the input shape."""
    y = dataset.y_train
    preparation = dataset.preparation
    kind = f"regression targets {list(y.shape)}"
    if not y.is_floating_point():
        kind = f"classes {y.unique().tolist()}"
    summary = f"{len(y)} examples {shape_text or list(dataset.input_shape)}, {kind}"
    if dataset.y_test is not None:
        summary += f"; {len(dataset.y_test)} test examples"
    summary += f"; {format_input_statistics(dataset.x_train)}"
    if preparation is None or not preparation.columns:
        return summary
    names = format_name_list(list_input_column_names(dataset), _MAX_LISTED_COLUMNS)
    return f"{summary}; the target is {preparation.target.name}, the inputs are {names}"
