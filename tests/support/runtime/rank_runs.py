"""Small runs on several ranks or in one process, and the comparison of their results."""

from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial

import pytest
import torch
from torch import nn

import fedlocal
import strategies as s
from fedlocal import Callback, Distributed, Evaluate, Vmapped
from fedlocal.rounds.cohorts.client_table import ClientTable
from fedlocal.slots import Compressor, Field
from fedlocal.slots.compress import TopK
from fedlocal.vectors.trees import leaves, tree_map
from tests.support.large_cohorts import as_if_large
from tests.support.problems import ragged

FEDAVG = s.fedavg(0.1, 2)
COCOD = s.cocod_sgd(0.1, 2)
OVERLAP = s.overlap_local_sgd(0.1, 2)
DOUBLE = s.double_compression(0.1, 2, TopK(0.1), TopK(0.3))
TESTED = Evaluate(every=2, clients=True, client_fraction=0.3)


@dataclass(frozen=True)
class FourBits(Compressor):
    """A user's quantizer with 15 levels."""

    def encode(self, v, state, noise):
        scale = v.abs().amax(0, keepdim=True).clamp(min=1e-30)
        return (scale, (v / scale * 7).round().long() + 7), state

    def decode(self, message, noise, size):
        return (message[1] - 7) * (message[0] / 7)

    def layout(self, size):
        return Field(1), Field(size, bits=4)


class KeepsSnapshots(Callback):
    def __init__(self):
        self.kept = []

    def on_round(self, run):
        self.kept.append(run)


def count_payload_bytes(payload):
    """Return the bytes of a tensor, or the bytes that a list of `P2POp`s sends to one rank."""
    if not isinstance(payload, list):
        return payload.nbytes
    sent = (each.tensor.nbytes for each in payload if each.op is torch.distributed.isend)
    return max(sent, default=0)


def normalized():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 6), nn.BatchNorm1d(6), nn.Dropout(0.2), nn.Linear(6, 3))


def simulate(case, is_shared=True, **changed):
    given = {"rounds": 3, "device": "cpu", "clients": ragged.ragged_clients()} | case | changed
    inner, make = given.pop("inner", Vmapped()), given.pop("model", None)
    model = make() if make else ragged.model_for(given["strategy"])
    runtime = Distributed(inner, timeout_seconds=300) if is_shared else inner
    given |= {"batch_size": 4, "test": ragged.ragged_clients()[0], "progress": False}
    with as_if_large() if given.pop("large", False) else nullcontext():
        return fedlocal.simulate(model, runtime=runtime, dtype="float64", **given)


def describe(result):
    """Return all tensors of a result, and its other values without times."""
    server = tree_map(
        lambda t: t.everyone() if isinstance(t, ClientTable) else t, result.server_state
    )
    models = [*result.personal_tensors().values()], [*result.client_model(1).parameters()]
    kept = result.params, result.client_params, server, result.client_states, *map(tuple, models)
    rows = [*result.history, *result.client_scores, {"divergence": result.divergence}]
    values = {
        (index, key): value
        for index, row in enumerate(rows)
        for key, value in row.items()
        if key != "wall_seconds"
    }
    tensors = [torch.as_tensor(t).detach().cpu().clone() for t in leaves(kept)]
    return [(tensors, values), *([] if result.best is None else describe(result.best))]


def assert_same(found, expected, tolerance=0.0):
    for (tensors, values), (wanted, numbers) in zip(found, expected, strict=True):
        torch.testing.assert_close(tensors, wanted, rtol=tolerance, atol=tolerance, equal_nan=True)
        close = partial(pytest.approx, rel=tolerance, abs=tolerance, nan_ok=True)
        assert values == {
            key: close(x) if isinstance(x, float) else x for key, x in numbers.items()
        }
