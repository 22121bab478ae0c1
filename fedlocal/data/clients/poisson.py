"""Draw the mini-batches of DP-SGD by Poisson sampling."""

from math import ceil, sqrt

import numpy as np

from fedlocal.utils.arrays import IntArray
from fedlocal.utils.row_indices import iterate_row_slices


def draw_poisson_batches(
    example_indices: IntArray, steps: int, batch_size: int | None, rng: np.random.Generator
) -> tuple[IntArray, IntArray]:
    """Draw mini-batches by Poisson sampling: each example is included independently.

    `example_indices` are the client's example indices, and `batch_size` is the expected batch size.

    Returns:
        Example indices [steps, b], where each row has the sampled batch followed by padding; and
        the actual and the expected batch size of each step, [steps, 2].
    """
    count = len(example_indices)
    expected = min(batch_size or count, count)
    draws = (
        part.start + np.flatnonzero(rng.random(part.stop - part.start) < expected / count)
        for part in iterate_row_slices(steps * count)
    )
    step, sampled = np.divmod(np.concatenate([*draws]), count)
    sizes = np.bincount(step, minlength=steps)
    # Batches of nearly all rounds have this width, so that a step is traced once.
    usual_width = min(count, ceil(expected + 4 * sqrt(expected)))
    order = _pad_batches(step, sampled, sizes, max(usual_width, int(sizes.max())))
    return example_indices[order], np.stack([sizes, np.full(steps, expected)], axis=1)


def _pad_batches(
    step_ids: IntArray, sampled_indices: IntArray, batch_sizes: IntArray, padded_size: int
) -> IntArray:
    """Arrange Poisson-sampled batches of varying sizes as an index array [steps, width].

    Each row has one step's batch, padded with the lowest indices that are not in that batch.

    Args:
        step_ids: Step of each sampled example, sorted, [m].
        sampled_indices: The sampled examples, increasing within a step, [m].
        batch_sizes: Number of sampled examples in each step, [steps].
        padded_size: At least the largest of the sizes.
    """
    is_sampled = np.zeros((len(batch_sizes), padded_size), dtype=bool)
    is_sampled[
        step_ids[sampled_indices < padded_size], sampled_indices[sampled_indices < padded_size]
    ] = True
    unsampled_first = np.argsort(is_sampled, axis=1, kind="stable")
    order = np.empty_like(unsampled_first)
    is_real = np.arange(padded_size) < batch_sizes[:, None]
    order[is_real] = sampled_indices
    order[~is_real] = unsampled_first[~is_real[:, ::-1]]
    return order
