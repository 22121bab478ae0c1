"""Draw the mini-batches of DP-SGD by Poisson sampling."""

from math import ceil, sqrt

import numpy as np

from fedlocal.utils.arrays import IntArray
from fedlocal.utils.row_indices import blocks


def draw_poisson(
    examples: IntArray, steps: int, batch_size: int | None, rng: np.random.Generator
) -> tuple[IntArray, IntArray]:
    """Draw mini-batches by Poisson sampling: each example is included independently.

    Returns:
        Indices, [steps, b], where each row starts with its batch; and the actual and the expected
        batch size of each step, [steps, 2].
    """
    count = len(examples)
    expected = min(batch_size or count, count)
    draws = (
        part.start + np.flatnonzero(rng.random(part.stop - part.start) < expected / count)
        for part in blocks(steps * count)
    )
    step, joined = np.divmod(np.concatenate([*draws]), count)
    sizes = np.bincount(step, minlength=steps)
    # Batches of nearly all rounds have this width, so that a step is traced once.
    usual = min(count, ceil(expected + 4 * sqrt(expected)))
    order = _pad_batches(step, joined, sizes, max(usual, sizes.max()))
    return examples[order], np.stack([sizes, np.full(steps, expected)], axis=1)


def _pad_batches(step: IntArray, joined: IntArray, sizes: IntArray, width: int) -> IntArray:
    """Return each step's examples, padded with the first unsampled examples, [steps, width].

    Args:
        step: Step of each sampled example, sorted, [m].
        joined: The sampled examples, increasing within a step, [m].
        sizes: Number of sampled examples in each step, [steps].
        width: At least the largest of the sizes.
    """
    joins = np.zeros((len(sizes), width), dtype=bool)
    joins[step[joined < width], joined[joined < width]] = True
    others = np.argsort(joins, axis=1, kind="stable")
    order = np.empty_like(others)
    is_real = np.arange(width) < sizes[:, None]
    order[is_real] = joined
    order[~is_real] = others[~is_real[:, ::-1]]
    return order
