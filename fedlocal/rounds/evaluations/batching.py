"""Split an evaluation set into batches, for a `Strategy` or a `fedlocal.Method`.

A `DataLoader` keeps its batches. Other sets are cut into batches of at most `evaluate.batch_size`
examples and `MAX_OUTPUT_ELEMENTS` logits, unless the model's outputs depend on their batch.
"""

from weakref import WeakSet

from fedlocal.data.lazy.sources import ExampleSet, OrderedBatches, split_into_eval_batches
from fedlocal.objective.network.forward import Task
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

DEFAULT_BATCH_SIZE = 500
# Maximum number of output elements per batch, unless a single example has more.
MAX_OUTPUT_ELEMENTS = 1 << 24

_warned = WeakSet[object]()


def compute_max_batch_size(logits_per_example: int) -> int:
    """Return the largest batch size, at least 1, whose logits fit in `MAX_OUTPUT_ELEMENTS`."""
    return max(1, MAX_OUTPUT_ELEMENTS // max(1, logits_per_example))


def split_evaluation_batches(task: Task, examples: ExampleSet, batch_size: int) -> OrderedBatches:
    """Split examples into evaluation batches of at most `batch_size`, fewer for large outputs.

    `task` gives the number of logits per example, and whether the model treats examples
    independently. If it does not, all examples form one batch. A `DataLoader` keeps its batches.
    """
    size = min(batch_size, compute_max_batch_size(task.logit_count))
    batches = OrderedBatches(examples, size, task.is_rowwise)
    if not task.is_rowwise:
        requested_batches = split_into_eval_batches(examples.source.x, examples.rows, batch_size)
        if len(requested_batches) > len(batches):
            warn_of_ignored_batch_size(task, batch_size)
    return batches


def warn_of_ignored_batch_size(warn_once_key: object, batch_size: int) -> None:
    """Warn that `evaluate.batch_size` is ignored, as the model needs the whole set in one batch.

    The default batch size causes no warning. `warn_once_key` is an object that identifies the run
    (its task or objective), so that the warning appears only once.
    """
    if batch_size == DEFAULT_BATCH_SIZE or warn_once_key in _warned:
        return
    _warned.add(warn_once_key)
    log.warning(
        "evaluate.batch_size=%d does not apply: the model's output for an example depends on its"
        " batch, so each set is scored whole, as one batch. Usual causes are BatchNorm without"
        " running statistics, and a recurrent layer without batch_first. To choose the batches,"
        " give the set as a DataLoader",
        batch_size,
    )
