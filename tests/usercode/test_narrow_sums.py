"""Long sums of a model in 16 bits, and targets that such a model rounds."""

from dataclasses import replace

import pytest
import torch
from torch import nn

import fedlocal
from fedlocal.rounds.client.client import Client
from fedlocal.slots.period import ConstantPeriod
from strategies import adamw


def test_a_mean_gradient_in_float16_counts_all_of_its_targets(monkeypatch):
    counts, end = [], Client.end

    def record(self, state, at_start, local, *rest):
        counts.append(float(local.sent.targets))
        return end(self, state, at_start, local, *rest)

    monkeypatch.setattr(Client, "end", record)
    clients = [(torch.ones(1001, 2), torch.arange(1001) % 2)]
    strategy = replace(adamw(), period=ConstantPeriod(9))
    options = {"dtype": torch.float16, "runtime": "loop", "device": "cpu"}
    fedlocal.simulate(nn.Linear(2, 2), clients, strategy, 1, None, **options)
    assert max(counts) == 9009


@pytest.mark.parametrize(("target", "warns"), [(1001.0, True), (0.5, False)])
def test_rounded_targets_are_reported(caplog, target, warns):
    clients = [(torch.ones(4, 2), torch.full((4, 1), target))]
    fedlocal.simulate(
        nn.Linear(2, 1).bfloat16(), clients, fedlocal.Method(1e-3, 1), 1, device="cpu"
    )
    assert ("the targets are rounded" in caplog.text) == warns
