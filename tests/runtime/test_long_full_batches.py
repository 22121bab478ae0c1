"""A full batch of many examples is held once, and its gradient is not traced part by part."""

import numpy as np
import pytest
import torch
from torch import nn

import fedlocal
from fedlocal import Vmapped
from fedlocal.runtime import groups, loop
from fedlocal.runtime.tracing import trace
from strategies import mime


def run(parts, runtime, monkeypatch):
    """Return the parameters, and the operations of the longest trace."""
    lengths, recorded = [0], trace.record_graph

    def counted(*arguments):
        graph = recorded(*arguments)
        lengths.append(len(graph.graph.nodes))
        return graph

    torch.manual_seed(0)
    clients = [(torch.randn(512 * parts, 2), torch.randint(2, (512 * parts,))) for _ in range(2)]
    with monkeypatch.context() as patch:
        patch.setattr(trace, "record_graph", counted)
        given = {"runtime": runtime, "dtype": torch.float64, "progress": False}
        result = fedlocal.simulate(nn.Linear(2, 2), clients, mime(0.1, 2), 2, 4, **given)
    return result.params, max(lengths)


@pytest.mark.extended
def test_the_traces_do_not_grow_with_a_large_client(monkeypatch):
    recorded = Vmapped(program="recorded")
    (params, longest), (_, of_twice) = (run(parts, recorded, monkeypatch) for parts in (40, 80))
    assert 0 < longest == of_twice
    torch.testing.assert_close(params, run(40, "loop", monkeypatch)[0], rtol=0, atol=1e-12)


@pytest.mark.parametrize(
    "stack", [loop._to_index_tensor, lambda one, _: groups._pad_and_stack([one])]
)
def test_a_batch_that_all_steps_share_is_held_once(stack):
    held = stack(np.broadcast_to(np.arange(5), (7, 5)), torch.zeros(1))
    assert held.reshape(7, 5).tolist() == [[*range(5)]] * 7
    assert held.untyped_storage().nbytes() == 5 * 8
