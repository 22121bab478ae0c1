"""Running sums equal the sums of a stack in float64, whatever the order and the blocks."""

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.rows import (
    RowReorderBuffer,
    accumulate_weighted_sum,
    add_rows_to_sums,
    assemble_rows,
)
from fedlocal.vectors.running_sums import RunningSums
from fedlocal.vectors.trees import weighted_mean


def random_parts(rng, count):
    cuts = np.flatnonzero(rng.random(count - 1) < 0.5) + 1
    return np.split(rng.permutation(count), cuts)


@given(st.integers(0, 1000), st.integers(1, 9))
def test_a_sum_of_parts_is_that_of_numpy(seed, count):
    rng = np.random.default_rng(seed)
    rows, weights = rng.normal(size=(count, 5)), rng.normal(size=count)
    parts = [(places, torch.tensor(rows[places])) for places in random_parts(rng, count)]
    sums = accumulate_weighted_sum(parts, torch.tensor(weights))
    np.testing.assert_allclose(weighted_mean(sums, torch.tensor(3 * weights)), 3 * weights @ rows)
    np.testing.assert_allclose(l2_norm(sums), np.sqrt((rows**2).sum(1)))
    assert np.array_equal(assemble_rows(parts, count), rows)


@pytest.mark.extended
@given(st.integers(0, 1000), st.integers(1, 9), st.integers(1, 4))
def test_blocks_do_not_depend_on_the_order_of_arrival(seed, count, width):
    rng = np.random.default_rng(seed)
    order = rng.permutation(count)
    blocks = RowReorderBuffer(order, width)
    found = [
        (places.tolist(), rows.tolist())
        for part in random_parts(rng, count)
        for places, rows in blocks.add_and_pop_blocks(part, torch.tensor(10 * part))
    ]
    expected = [order[first : first + width] for first in range(0, count, width)]
    assert found == [(places.tolist(), (10 * places).tolist()) for places in expected]


def two_of_three():
    sums = RunningSums([torch.tensor([1.0, 2.0, 1.0])])
    add_rows_to_sums(sums, torch.tensor([0, 1]), torch.tensor([[1.0], [10.0]]))
    return sums


def test_weights_may_change_by_a_common_factor():
    sums, weights = two_of_three(), torch.tensor([1.0, 2.0, 8.0])
    sums.reweigh([weights])
    add_rows_to_sums(sums, torch.tensor([2]), torch.tensor([[100.0]]))
    assert sums.weighted(weights).tolist() == [821.0]


def test_other_weights_are_refused():
    with pytest.raises(ValueError, match="added up with other weights"):
        two_of_three().mean(0)
    with pytest.raises(ValueError, match="more than a common factor"):
        two_of_three().reweigh([torch.ones(3)])


def test_a_sum_of_float16_does_not_overflow():
    rows = torch.full((100, 2), 1000.0, dtype=torch.float16)
    sums = accumulate_weighted_sum(
        [(np.array([row]), rows[:1]) for row in range(100)], rows.new_ones(100)
    )
    torch.testing.assert_close(sums.mean(0), rows[0])
