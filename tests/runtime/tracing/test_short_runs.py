"""A short run is traced only where its bits stay those of eager steps."""

import pytest
import torch
from torch import nn

from fedlocal.builders.run import build
from fedlocal.objective.checks.set_sample import choose_num_dry_run_examples
from fedlocal.runs.local_run import run_to_result
from fedlocal.runtime.tracing.trace import record_graph
from fedlocal.settings.compose import compose


def train(line):
    sim = build(compose(f"device=cpu K=3 H=50 steps=200 {line}").cfg).simulation
    return run_to_result(sim, [], None, None, False), sim.runner.about


@pytest.mark.extended
@pytest.mark.parametrize("line", ["", "model=logistic strategy=vrl_sgd clip_norm=1"])
def test_a_perceptron_is_traced_and_keeps_its_bits(line):
    (traced, about), (eager, _) = train(line), train(f"{line} runtime.program=direct")
    assert "recorded" in about and torch.equal(traced.params, eager.params)


@pytest.mark.extended
def test_convolutions_stay_eager():
    _, about = train(
        "model=cnn dataset.flat=false batch_size=1 H=1 goal.metric=train_loss goal.target=100"
    )
    assert "eager" in about


def test_repeated_normalizations_get_their_own_results():
    def normalize(x):
        views = x.view(2, 3, 4), (2 * x + x * x).view(2, 3, 4), x[12:].view(3, 1, 4)
        return [torch.layer_norm(view, (4,)) for view in views]

    graph = record_graph(normalize, [x := torch.randn(24)])
    assert all(map(torch.equal, graph(x), normalize(x), strict=True))
    outputs = [node.meta["val"] for node in graph.graph.output_node().args[0]]
    assert [one.stride() for one in outputs] == [one.stride() for one in normalize(x)]


def test_only_the_trials_of_a_large_model_follow_its_batch_size():
    large = nn.Linear(2048, 2048, device="meta")
    assert [choose_num_dry_run_examples(1, large, batch) for batch in (1, 2, 4, 32)] == [3, 3, 5, 8]
    assert choose_num_dry_run_examples(1, nn.Linear(2, 2), 1) == 8
    large.register_forward_hook(lambda *_: None)
    assert choose_num_dry_run_examples(1, large, 1) == 8
