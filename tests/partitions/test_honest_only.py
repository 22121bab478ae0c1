"""A split whose dishonest clients hold copies."""

import numpy as np
import pytest

from partitions import honest_only, iid, label_blocks


@pytest.mark.parametrize("base", [iid, label_blocks])
def test_honest_clients_hold_what_they_hold_alone(base):
    labels = np.arange(60) % 5
    split = honest_only(labels, 7, seed=3, dishonest=2, copies=4, base=base)
    assert [held.tolist() for held in split[:5]] == [held.tolist() for held in base(labels, 5, 3)]
    assert [len(held) for held in split[5:]] == [4, 4]


def test_an_honest_client_must_remain():
    with pytest.raises(ValueError) as error:
        honest_only([0, 1], 2, seed=0, dishonest=2)
    assert str(error.value) == "dishonest=2 of 2 clients leaves no honest client; use at most 1"
