"""Evaluations replay graphs under torch's own allocator, streams and rules for captures."""

from functools import partial

import pytest
import torch
from torch import nn

from fedlocal.rounds.evaluations.forward_graph import _OperationLog
from tests.support.problems import evaluated_layers as layers
from tests.support.problems.evaluated_layers import ROUNDS, run_evaluations

pytestmark = pytest.mark.extended


class Attention(nn.Module):
    def __init__(self):
        super().__init__()
        self.encoder = nn.TransformerEncoderLayer(2, 1, 4, dropout=0.0, batch_first=True)

    def forward(self, x):
        return self.encoder(x.unflatten(1, (3, 2))).flatten(1)


@pytest.mark.parametrize(
    ("layer", "replayed_rounds"),
    [
        (partial(nn.BatchNorm1d, 6), ROUNDS),
        (Attention, ROUNDS),
        (layers.clip_rare_values, 2),
        (layers.add_replaced_tensor, 2),
        (layers.branch_on_value, 0),
        (layers.add_host_tensor, 0),
    ],
)
def test_replays_have_the_scores_of_calls(on_driver, layer, replayed_rounds):
    expected, _ = on_driver(run_evaluations, layer, "cuda", False)
    found, replays = on_driver(run_evaluations, layer, "cuda")
    assert found == expected
    assert sum(map(bool, replays)) == replayed_rounds


def needs_host(expression):
    x = torch.ones(2, 2, device="cuda")
    with _OperationLog() as log:
        eval(expression, {"x": x, "torch": torch})
    return log.needs_host


def test_every_way_to_the_host_is_found_without_a_capture(on_driver):
    reads = "x.tolist()", "x.cpu()", "x.numpy(force=True)", "x.equal(x)", "x.nonzero()", "x[x > 0]"
    copies = "x.new_tensor([1])", "x[[0, 1]]", "torch.ones(2).to(x)", "torch.as_tensor(1).cuda()"
    assert [one for one in (*reads, *copies) if not on_driver(needs_host, one)] == []
    assert not on_driver(needs_host, "torch.where(x > 0, x[x.long()].norm() * 2, 0.0)")
