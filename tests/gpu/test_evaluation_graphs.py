"""Evaluations replay a graph where the steps do, and keep the bits of calls of the model."""

from functools import partial
from itertools import chain, repeat
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from fedlocal.rounds.evaluations import forward_graph
from tests.support.problems import evaluated_layers as layers
from tests.support.problems.evaluated_layers import CHANGING, ROUNDS, run_evaluations

pytestmark = pytest.mark.extended


def count_replays(layer, **settings):
    """Return the replayed batches of each round, after comparing the scores with plain calls."""
    expected, _ = run_evaluations(layer, "gpu", has_graph=False, **settings)
    found, replays = run_evaluations(layer, "gpu", **settings)
    assert found == expected
    return replays


@pytest.mark.parametrize("layer", [layers.keep, partial(nn.BatchNorm1d, 6), nn.Dropout])
def test_all_full_batches_but_the_first_are_replayed(layer, gpu):
    # All rounds but the third also compare a replay of the first batch.
    assert count_replays(layer) == [4, 4, 3, 4, 4]


def test_personal_models_share_the_graph(gpu):
    assert count_replays(layers.keep, personal=["2"])[2] == 2 * 3


@pytest.mark.parametrize(
    "layer",
    [
        layers.scale_by_number,
        layers.clip_rare_values,
        layers.choose_operand,
        layers.add_replaced_tensor,
    ],
)
def test_a_value_that_a_callback_changes_ends_the_replays(layer, gpu):
    assert count_replays(layer) == [4, 4, 0, 0, 0]


@pytest.mark.parametrize(
    "layer", [layers.branch_on_value, layers.select_by_mask, layers.add_host_tensor]
)
def test_work_of_the_host_is_found_before_a_capture(layer, gpu, monkeypatch):
    monkeypatch.setattr(forward_graph, "GraphStream", lambda _: pytest.fail("captured"))
    assert count_replays(layer) == [0] * ROUNDS


class ChangesInSteps(nn.Module):
    def forward(self, x):
        return x * (1 + (self.training and CHANGING["is_late"]))


def test_evaluations_stop_replaying_with_the_steps(gpu):
    assert count_replays(ChangesInSteps) == [4, 4, 0, 0, 0]
    assert count_replays(layers.keep, program="direct") == [0] * ROUNDS


def test_a_replay_with_other_results_is_not_used(gpu, monkeypatch):
    # It is wrong from the first replay of the last round on.
    errors = chain(repeat(0.0, 4 + 4 + 3 + 4), repeat(1e-3))
    stream = SimpleNamespace(capture=lambda call: call, run=lambda call: call().add_(next(errors)))
    monkeypatch.setattr(forward_graph, "GraphStream", lambda _: stream)
    assert count_replays(layers.keep) == [4, 4, 3, 4, 1]


def test_a_failed_capture_leaves_the_graphs_of_the_steps(gpu):
    def fail_in_capture(x):
        if torch.gpu.is_current_stream_capturing():
            raise torch.OutOfMemoryError
        return x

    assert count_replays(fail_in_capture) == [0] * ROUNDS
    assert gpu.count["replays"] > 2 * 2 * ROUNDS


def test_a_pass_that_needs_much_memory_gets_no_graph(gpu):
    def widen(x):
        return x + x.repeat(1, 2**10).mean(1, keepdim=True)

    gpu.total_memory = gpu.used + (1 << 20)
    assert count_replays(widen) == [0] * ROUNDS
    assert count_replays(layers.keep)[2] == 3
