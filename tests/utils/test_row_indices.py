"""Draws and splits in blocks give the examples that plain NumPy gives at once."""

import numpy as np
import pytest

from fedlocal.data.clients.batches import draw_poisson_batches
from fedlocal.data.stratified_split import _sample_stratified
from fedlocal.utils import arrays


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(arrays, "BLOCK", 7)


def test_rows_of_a_mask_take_four_bytes_each():
    mask = np.random.default_rng(0).random(100) < 0.3
    rows = arrays.find_true_indices(mask)
    assert rows.dtype == np.int32 and rows.tolist() == np.flatnonzero(mask).tolist()


@pytest.mark.parametrize("batch_size", [1, 10, 50])
def test_poisson_batches_are_filled_up_with_the_first_other_examples(batch_size):
    examples = np.arange(100, 150)
    drawn, sizes = draw_poisson_batches(examples, 30, batch_size, np.random.default_rng(0))
    joins = np.random.default_rng(0).random((30, 50)) < batch_size / 50
    order = np.argsort(~joins, axis=1, kind="stable")[:, : drawn.shape[1]]
    assert np.array_equal(drawn, examples[order]) and np.array_equal(sizes[:, 0], joins.sum(1))


@pytest.mark.parametrize("count", [1, 3, 17, 59, 60, 61])
def test_a_limit_takes_the_earliest_examples_of_each_shuffled_group(count):
    groups, rng = np.tile([0, 0, 0, 1, 1, 2], 10), np.random.default_rng(0)
    order = rng.permutation(60)
    order = order[np.argsort(groups[order], kind="stable")]
    places = np.concatenate([np.arange(size) / size for size in (30, 20, 10)])
    expected = np.sort(order[np.lexsort((rng.random(60), places))[:count]])
    assert np.array_equal(
        _sample_stratified(np.arange(60), groups, count, np.random.default_rng(0)), expected
    )
