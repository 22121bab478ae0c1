"""The host queues a whole round on the GPU, and waits only to read the round's numbers."""

import random
from contextlib import nullcontext
from dataclasses import dataclass, replace

import pytest
import torch
from torch import nn

import fedlocal
import strategies
from fedlocal import CropFlip, Evaluate, Vmapped
from fedlocal.api import prepare
from fedlocal.api.definition import Algorithm, Environment, Observation, Problem
from fedlocal.objective import StepOptions
from fedlocal.objective.augment import NoAugment
from fedlocal.rounds.simulation import init_run_state
from fedlocal.rounds.single_round import run_single_round
from fedlocal.slots import ReadsSums
from fedlocal.slots.compress import QSGD, RandomK
from fedlocal.slots.mixing import WeightedMean
from fedlocal.slots.period import Epochs
from fedlocal.vectors.transfers import copy_to_host
from fedlocal.vectors.trees import tree_map, weighted_mean
from tests.support.large_cohorts import as_if_large
from tests.support.runs import MEASURED

pytestmark = pytest.mark.extended

STRATEGIES = {
    "fedavg": strategies.fedavg(0.1, 2),
    "vrl_sgd": strategies.vrl_sgd(0.1, 2),
    "scaffold": strategies.scaffold(0.1, 2),
    "ri_sgd": strategies.local_sgd(0.1, 2, momentum=0.5),
    "double_compression": strategies.double_compression(0.1, 2),
    "random_compression": strategies.double_compression(0.1, 2, QSGD(16), RandomK(0.5)),
}
# The first round that compares no trace with the model.
STEADY_ROUND = 3


def draw_examples(count, seed):
    rng = torch.Generator().manual_seed(seed)
    images = torch.randn(count, 1, 4, 4, generator=rng, dtype=torch.float64)
    return images, torch.randint(3, (count,), generator=rng)


def create_model(*layers):
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return nn.Sequential(nn.Flatten(), nn.Linear(16, 6), nn.Tanh(), *layers, nn.Linear(6, 3))


def run_drawn_case(name, seed, num_clients, device, before_last_round=lambda: None):
    """Run the rounds up to a steady one, with options that follow from the seed."""
    rng = random.Random(f"{name} {seed}")
    strategy, participation = STRATEGIES[name], 1.0
    if name != "vrl_sgd":
        strategy = replace(strategy, period=rng.choice([strategy.period, Epochs(1), Epochs(1)]))
        participation = rng.choice([1.0, 0.75])
    model = create_model(*rng.choice([[], [nn.Dropout(0.2)]]))
    steps = StepOptions(rng.choice([NoAugment(), CropFlip(1)]))
    runtime = Vmapped(rng.choice([None, 1, 2]), program="recorded")
    evaluate = Evaluate(every=rng.choice([1, 100]), batch_size=rng.choice([6, 500]))
    clients = [draw_examples(rng.randrange(4, 16), k) for k in range(num_clients)]
    if name == "ri_sgd":
        # Each client also holds some examples of the next one.
        pairs = zip(clients, clients[1:] + clients[:1], strict=True)
        clients = [(torch.cat([x, u[:2]]), torch.cat([y, v[:2]])) for (x, y), (u, v) in pairs]
    sim = prepare(
        Problem(model, clients, test=draw_examples(20, 99)),
        Algorithm(strategy, 200, 4, participation, steps=steps),
        Environment(runtime, device, torch.float64),
        Observation(evaluate),
    )
    state = init_run_state(sim)
    for _ in range(STEADY_ROUND):
        before, state = state, run_single_round(sim, state)[0]
    # The round is repeated, since a new size of group is traced and checked at its first use.
    before_last_round()
    state, row, _ = run_single_round(sim, before)
    return state, row


@pytest.mark.parametrize(("seed", "block"), [(0, None), (1, None), (2, 1), (3, 1), (4, 400)])
@pytest.mark.parametrize("name", STRATEGIES)
def test_a_round_waits_once_and_once_for_each_evaluated_set(name, seed, block, gpu):
    """A `block` streams the uploads into running sums, one or three at a time."""
    uploads = []
    with as_if_large(block) if block else nullcontext():
        for num_clients in (4, 12):
            state, row = run_drawn_case(name, seed, num_clients, "gpu", gpu.reset)
            waits = {
                key: n
                for key, n in gpu.places.items()
                if not key[1].startswith(("runtime/", "tracing/", "vectors/rows"))
            }
            assert sum(waits.values()) == (1 if row["test_loss"] is None else 3), waits
            uploads.append(gpu.count["uploads"])
        expected, expected_row = run_drawn_case(name, seed, 12, "cpu")
    # Indices that happen to be consecutive need no upload.
    assert name == "random_compression" or max(uploads) <= 7, uploads
    torch.testing.assert_close(state.server.anchor.cpu(), expected.server.anchor)
    for column in row.keys() - set(MEASURED):
        assert row[column] == pytest.approx(expected_row[column]), column


@dataclass(frozen=True)
class Undeclared(WeightedMean, ReadsSums):
    def mix(self, state, anchor, received, clients, info):
        return weighted_mean(received, clients.to(anchor))[None], state


def simulate(model, strategy=STRATEGIES["fedavg"], device="gpu", **settings):
    clients = [draw_examples(9, k) for k in range(3)]
    settings = {"test": draw_examples(20, 9), "dtype": torch.float64, "rounds": 2} | settings
    return fedlocal.simulate(model, clients, strategy, device=device, progress=False, **settings)


def test_a_sum_with_undeclared_weights_is_refused(gpu):
    with as_if_large(), pytest.raises(ValueError, match="added up with other weights"):
        simulate(create_model(), replace(STRATEGIES["fedavg"], mixing=Undeclared()))


def test_the_training_time_includes_work_that_the_host_has_not_awaited(gpu, monkeypatch):
    monkeypatch.setattr(torch.gpu.Event, "elapsed_time", lambda start, end: 60_000.0)
    state, _ = run_drawn_case("fedavg", 0, 4, "gpu")
    assert state.training_seconds == 60 * STEADY_ROUND


class CountsItsBatch(nn.Module):
    """It behaves like a row-wise layer until `is_on` is set."""

    is_on = False

    def forward(self, x):
        return x * len(x) if CountsItsBatch.is_on and not self.training else x


class Undefined(nn.Module):
    def forward(self, x):
        return x if self.training or not CountsItsBatch.is_on else x * torch.nan


@pytest.mark.parametrize("loss", [nn.CrossEntropyLoss(), nn.MultiMarginLoss()])
@pytest.mark.parametrize("layer", [CountsItsBatch, Undefined])
def test_failed_assumptions_leave_the_scores_of_a_cpu(layer, loss, gpu, monkeypatch):
    def run(device):
        monkeypatch.setattr(CountsItsBatch, "is_on", False)
        return simulate(
            create_model(layer()),
            device=device,
            loss=loss,
            rounds=3,
            evaluate=Evaluate(batch_size=8),
            on_round=lambda _: setattr(CountsItsBatch, "is_on", True),
        ).history

    for row, expected in zip(run("gpu"), run("cpu"), strict=True):
        for column in ("train_loss", "test_loss", "test_accuracy"):
            assert row[column] == pytest.approx(expected[column], nan_ok=True)


def test_tensors_of_any_type_and_layout_are_read_together(gpu):
    matrix = torch.arange(12.0).view(3, 4)
    tree = (
        matrix > 4,
        (matrix.T, matrix[1, 1], matrix[:0]),
        matrix.long()[:1, ::2],
        matrix.double()[:, 1],
    )
    on_gpu = tree_map(lambda one: one.to("gpu"), tree)
    on_gpu = (*on_gpu, matrix.to("gpu")[:, 1], matrix)
    gpu.reset()
    torch.testing.assert_close(copy_to_host(on_gpu), (*tree, matrix[:, 1], matrix), rtol=0, atol=0)
    assert gpu.places.total() == 1
