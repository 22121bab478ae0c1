"""A node's state survives its records."""

import numpy as np
import pytest
import torch

from fedlocal.flower.records import NodeState, decode_node_state, encode_node_state

pytestmark = pytest.mark.extended


def test_more_than_a_thousand_tensors_keep_their_order():
    values = torch.arange(1002.0)
    state = NodeState(
        rounds=np.zeros((2, 1), np.int64),
        states=values.split(1),
        anchor=(),
        anchor_rounds=np.zeros(1, np.int64),
    )
    read = decode_node_state(encode_node_state("run", state), "run", state)
    assert torch.equal(torch.cat(read.states), values)
