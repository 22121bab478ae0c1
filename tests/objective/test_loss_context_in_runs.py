"""A loss with a context has the same numbers wherever clients train, or is refused by name."""

from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedlocal import Checkpointing, Vmapped, simulate
from fedlocal.builders.run import build
from fedlocal.rounds.privacy.checks import check_per_example_gradients
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError
from strategies import fedavg, fedprox, local_sgd, mime, scaffold
from tests.support.choices import sample
from tests.support.flower.node_runs import assert_same as assert_same_on_nodes
from tests.support.flower.rig import Rig, in_process
from tests.support.problems.ragged import ragged_clients, simulation, small_model
from tests.support.runtime.stacked import assert_same as assert_same_stacked
from tests.usercode.mine import features, labels

pytestmark = pytest.mark.extended

# Traced steps are compared with the step itself in rounds 1, 2 and 4, and in the last one.
ROUNDS, CHANGED = 7, 5


def drawn_back(output: Tensor, target: Tensor, context: Any, layer: Any = None) -> Tensor:
    """Cross-entropy, with features near the received ones and far from the previous ones."""
    loss = F.cross_entropy(output, target)
    if context is None:
        return loss
    z, near, far = (one.features(layer) for one in (context, context.received, context.previous))
    pull = F.cosine_similarity(z, near) - F.cosine_similarity(z, far)
    return loss - 0.5 * pull.mean() + 0.1 * (output @ context.label_counts).mean()


def forgetful(output: Tensor, target: Tensor, context: Any) -> Tensor:
    return F.cross_entropy(output, target) + context.features().square().mean()


def test_on_nodes():
    sim = simulation(scaffold(0.1, 3), participation=0.6, loss=drawn_back)
    assert_same_on_nodes(Rig(sim, 3).run(), in_process(sim))


def test_in_a_stacked_sweep():
    sims = [simulation(local_sgd(lr, 3), Vmapped(), loss=drawn_back) for lr in (0.05, 0.1)]
    batcher = assert_same_stacked(sims)
    assert len(batcher.runners) >= 1 and None not in batcher.runners.values()


def run(rounds: int = ROUNDS, strategy: Any = None, **given: Any) -> Any:
    options = {"loss": drawn_back, "device": "cpu", "dtype": torch.float64, **given}
    method = strategy or fedavg(0.1, 3)
    return simulate(small_model(), ragged_clients(), method, rounds, 4, **options)


def test_after_a_resume(tmp_path):
    class Stopped(Exception):
        pass

    def stop(row: dict[str, Any]) -> None:
        if row["round"] == 3:
            raise Stopped

    given = {"resume": str(tmp_path), "checkpoint": Checkpointing(every=1), "participation": 0.6}
    with pytest.raises(Stopped):
        run(on_round=stop, **given)
    assert torch.equal(run(**given).params, run(participation=0.6).params)


@pytest.mark.parametrize("factor", sample(["temperature", "counted"], 2))
def test_a_value_that_only_the_context_meets_changes_late(factor):
    def ended(runtime: Any) -> Any:
        values = {"temperature": 1.0, "counted": 1.0}

        def loss(output: Tensor, target: Tensor, context: Any = None) -> Tensor:
            plain = F.cross_entropy(output, target)
            if context is None:
                return plain
            models = context.received, context.previous
            sides = [F.cosine_similarity(context.features(), one.features()) for one in models]
            chosen = F.log_softmax(torch.stack(sides) / values["temperature"], 0)[0].mean()
            weights = context.label_counts.pow(-values["counted"])
            return plain - chosen + F.cross_entropy(output * weights, target)

        def change(row: dict[str, Any]) -> None:
            if row["round"] == CHANGED:
                values[factor] = 0.3

        return run(loss=loss, runtime=runtime, on_round=change)

    loop, recorded = ended("loop"), ended(Vmapped(program="recorded"))
    assert float((loop.params - recorded.params).abs().max()) < 1e-13
    assert "local steps run eagerly, as " in recorded.executor


def test_a_module_with_a_context():
    class Pull(nn.Module):
        def forward(self, output: Tensor, target: Tensor, context: Any = None) -> Tensor:
            return drawn_back(output, target, context)

    given = {"on_round": lambda row: None, "rounds": 2}
    assert torch.equal(run(loss=Pull(), **given).params, run(**given).params)


def test_a_proximal_term_of_the_parameters_is_fedprox():
    def near(output: Tensor, target: Tensor, context: Any = None) -> Tensor:
        loss = F.cross_entropy(output, target)
        if context is None:
            return loss
        received = context.received.parameters
        moves = [(p - received[name]).square().sum() for name, p in context.parameters.items()]
        return loss + 0.5 * 0.3 * sum(moves)

    ours, theirs = run(loss=near), run(loss=F.cross_entropy, strategy=fedprox(0.1, 3, mu=0.3))
    assert float((ours.params - theirs.params).abs().max()) < 1e-13


def test_what_cannot_work_is_refused():
    with pytest.raises(
        ValueError,
        match="loss=drawn_back reads client context that exists only during local steps, and"
        " correction=VarianceReducedFrozenMomentum exchanges gradients before them; use another"
        " strategy",
    ):
        run(strategy=mime(0.1, 3))
    with pytest.raises(ValueError, match="loss=drawn_back reads more of its client than one ex"):
        check_per_example_gradients(simulation(local_sgd(0.1, 3), loss=drawn_back))


def data() -> Any:
    return features(), labels(), features(), labels()


@pytest.mark.parametrize(
    ("loss", "message"),
    [
        (
            "drawn_back +loss.layer=lasst",
            "no layer is named 'lasst'; there are 0, 1, 2, 3",
        ),
        (
            "forgetful",
            "'NoneType' object has no attribute 'features'; context is None in evaluations:"
            " compute the loss without the context then",
        ),
    ],
    ids=["layer", "evaluation"],
)
def test_mistakes_on_the_command_line(loss, message):
    here = "tests.objective.test_loss_context_in_runs"
    line = f"K=2 H=2 rounds=1 partition=iid dataset=own dataset._target_={here}.data model=mlp"
    with pytest.raises(ConfigError) as refusal:
        build(compose(f"{line} loss=own loss._target_={here}.{loss}").cfg)
    assert message in str(refusal.value) and "\n" not in str(refusal.value)
