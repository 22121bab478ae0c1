"""Bound the batches of trials, and repeat or skip a trial that runs out of memory."""

import gc
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from fedlocal.utils.memory import is_out_of_memory
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


def compute_gradient_check_batch_limit(batch_size: int) -> int:
    """Return the largest batch size for the model checks with gradients that precede training.

    It stays close to the training `batch_size`, to bound the memory that the checks need.
    """
    # A trial also takes one example less, and a model may refuse less than the run's batch.
    return max(3, batch_size + 1)


def compute_forward_check_batch_limit(eval_batch_size: int) -> int:
    """Return the largest batch size for the forward-only model checks that precede training.

    It is `eval_batch_size`, the batch size of the run's evaluations, but at least 8.
    """
    return max(8, eval_batch_size)


def make_equal_size_batch_slices(num_examples: int, batch_size: int) -> list[slice]:
    """Return slices of length `batch_size` that cover `num_examples`; the last two may overlap.

    >>> ["abcdefgh"[rows] for rows in make_equal_size_batch_slices(8, 3)]
    ['abc', 'def', 'fgh']
    """
    last = max(0, num_examples - batch_size)
    return [slice(start, start + batch_size) for start in (*range(0, last, batch_size), last)]


def retry_with_smaller_batches[Result](
    run_with_batch_size: Callable[[int], Result], initial_batch_size: int, min_batch_size: int = 1
) -> Result:
    """Return the result of `run_with_batch_size`; retry with a smaller batch when out of memory.

    The first batch size is `initial_batch_size`. The retries use decreasing powers of two, down to
    `min_batch_size`.

    Raises:
        MemoryError: The first call ran out of memory, and no smaller batch size succeeded.
    """
    shortage = ""
    powers = (
        1 << exponent for exponent in reversed(range(int(initial_batch_size - 1).bit_length()))
    )
    for attempt in (initial_batch_size, *(power for power in powers if power >= min_batch_size)):
        try:
            return run_with_batch_size(attempt)
        except Exception as error:
            # A check's own error has no `__cause__`. Others may be due to the retry's small batch.
            is_verdict = isinstance(error, ValueError) and error.__cause__ is None
            if is_out_of_memory(error):
                shortage = str(error) or "out of memory"
            elif is_verdict or not shortage:
                raise
            else:
                shortage += f"; with {attempt} examples: {error}"
        # The frames of the error hold the trial's tensors, often in a cycle.
        gc.collect()
    raise MemoryError(shortage)


def run_check_or_skip_on_oom[Result, Fallback](
    subject: str,
    trial: Callable[[int], Result],
    size: int = 1,
    least: int = 1,
    fallback: Fallback = None,
) -> Result | Fallback:
    """Run a check, with smaller batches when out of memory; if none fits, warn and skip it.

    Args:
        subject: Completes the warning "skipped the check ...".
        trial: Runs the check with a given batch size, and returns its result.
        size: The first batch size to try.
        least: The smallest batch size to try.
        fallback: The result if the check is skipped.
    """
    try:
        return retry_with_smaller_batches(trial, size, least)
    except MemoryError:
        log.warning("not enough memory: skipped the check %s", subject)
        return fallback


def raise_if_out_of_memory(error: Exception) -> None:
    """Re-raise `error` if it is an out-of-memory error.

    Model checks call this in their exception handlers, so that a lack of memory leads to a retry
    with a smaller batch and is not mistaken for a defect of the model.
    """
    if is_out_of_memory(error):
        raise error


@contextmanager
def suppress_errors_except_oom() -> Iterator[None]:
    """Suppress all errors of a user's code except out-of-memory errors."""
    try:
        yield
    except Exception as error:
        raise_if_out_of_memory(error)
