"""Privacy of single examples: the private gradient, its batches, its account, and whole runs."""

from copy import deepcopy
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

import fedlocal
from fedlocal import (
    Checkpointing,
    CrossEntropy,
    Evaluate,
    ExamplePrivacy,
    Goal,
    Loop,
    Markov,
    Vmapped,
)
from fedlocal.data.clients.batches import draw_poisson_batches
from fedlocal.objective.randomness.random_ops import KeyedStream
from fedlocal.objective.steps.private_gradients import PrivateGradients
from fedlocal.rounds.cohorts.population import InProcessPopulation
from fedlocal.rounds.privacy.base import ReleaseCounter
from fedlocal.rounds.privacy.example import LocalBatches
from fedlocal.rounds.privacy.randomness import find_restart_cause
from fedlocal.slots import Correction
from fedlocal.vectors.rng import draw_secret_key
from strategies import anytime_minibatch, ditto, fedala, mime
from tests.support.equal_weights import local_sgd, scaffold

pytest.importorskip("dp_accounting")

SIZES = (20, 50, 9, 4)
# Clipped at 0.7 and averaged by opacus 1.6.0: DPOptimizer(SGD(lr=1), noise_multiplier=0,
# max_grad_norm=0.7, expected_batch_size=6) on the network and the batch of `opacus_example`.
OPACUS = [
    0.0021824, 0.005672265, 0.003947076, -0.000258772, 0.003655578, 0.004209007, 0.000709844,
    -0.000171265, -0.000894913, 0.010489097, 0.001420527, -0.008954069, -0.001921001,
    0.000361075, 4.57e-07, -0.003384388, 0.0984657, -0.098961745, 0.099281652, -0.100429102,
    -0.0984657, 0.098961745, -0.099281652, 0.100429102, 0.005810495, -0.005810495,
]  # fmt: skip


def opacus_example() -> tuple[nn.Module, torch.Tensor, torch.Tensor]:
    model = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 2)).double()
    with torch.no_grad():
        for p in model.parameters():
            p.copy_(torch.sin(torch.arange(p.numel(), dtype=p.dtype) + 1).reshape(p.shape))
    x = 2 * torch.cos(torch.arange(18, dtype=torch.float64)).reshape(6, 3)
    return model, x, torch.tensor([0, 1, 1, 0, 1, 0])


def clients(sizes: tuple[int, ...] = SIZES) -> list[tuple[torch.Tensor, torch.Tensor]]:
    rng = torch.Generator().manual_seed(0)
    return [(torch.randn(n, 3, generator=rng), torch.randn(n, 1, generator=rng)) for n in sizes]


def network(*between: nn.Module) -> nn.Module:
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(3, 4), *between, nn.Linear(4, 1))


def simulate(strategy: Any = None, rounds: int = 3, **options: Any) -> Any:
    settings = {"model": network(), "clients": clients(), "batch_size": 8, **options}
    settings.setdefault("privacy", ExamplePrivacy(clip=1, noise=1, delta=1e-3, seed=0))
    return fedlocal.simulate(
        settings.pop("model"),
        settings.pop("clients"),
        strategy or local_sgd(0.1, 4),
        rounds=rounds,
        device="cpu",
        dtype=torch.float64,
        **settings,
    )


def test_a_step_is_that_of_opacus():
    model, x, y = opacus_example()
    before = torch.cat([p.detach().flatten() for p in model.parameters()])
    privacy = ExamplePrivacy(clip=0.7, noise=0, delta=1e-3)
    result = simulate(local_sgd(1, 1), 1, model=model, clients=[(x, y)], privacy=privacy)
    np.testing.assert_allclose(before - result.params, OPACUS, atol=1e-6)


def focal(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    logs = functional.log_softmax(output, 1).gather(1, target[:, None])
    return -((1 - logs.exp()) ** 2 * logs).mean()


def summed(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    return functional.cross_entropy(output, target, reduction="sum")


def branching(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    each = functional.cross_entropy(output, target, reduction="none")
    return torch.stack([one if one.item() > 0.7 else 2 * one for one in each]).mean()


def step_by_hand(model: nn.Module, x: torch.Tensor, y: torch.Tensor, loss: Any) -> torch.Tensor:
    """`backward` for one example after another, each clipped at 0.3, over their number."""
    total = torch.zeros(sum(p.numel() for p in model.parameters()), dtype=x.dtype)
    for i in range(len(x)):
        model.zero_grad()
        loss(model(x[i : i + 1]), y[i : i + 1]).backward()
        grad = torch.cat([cast(torch.Tensor, p.grad).flatten() for p in model.parameters()])
        total += grad * min(1.0, 0.3 / float(grad.norm()))
    return total / len(x)


@pytest.mark.extended
@pytest.mark.parametrize("loss", [focal, summed, branching])
@pytest.mark.parametrize("runtime", [Loop(), Vmapped()])
def test_a_loss_of_one_s_own_is_that_of_each_example_by_itself(loss, runtime):
    model, x, y = opacus_example()
    given = [(x, y), (x[:4] + 1, y[:4])]
    before = torch.cat([p.detach().flatten() for p in model.parameters()])
    steps = [step_by_hand(model, *data, loss) for data in given]
    privacy = ExamplePrivacy(clip=0.3, noise=0, delta=1e-3)
    options = {"loss": loss, "runtime": runtime, "privacy": privacy, "batch_size": None}
    result = simulate(local_sgd(1, 1), 1, model=model, clients=given, **options)
    np.testing.assert_allclose(before - result.params, (steps[0] + steps[1]) / 2, atol=1e-12)


RARE = torch.tensor([0] * 200 + [1])


@pytest.mark.parametrize(
    "loss",
    [
        nn.CrossEntropyLoss(weight=torch.tensor([1.0, 2.0])),
        CrossEntropy(class_weights="balanced"),
        nn.CrossEntropyLoss(ignore_index=1),
        lambda output, target: functional.cross_entropy(
            output, target, torch.tensor([1.0, 2.0]).to(output)
        ),
        lambda output, target: functional.cross_entropy(output @ output.T, 0 * target),
    ],
)
def test_a_loss_in_which_examples_act_on_one_another_is_refused(loss):
    with pytest.raises(ValueError, match="do not affect one another"):
        simulate(model=nn.Linear(3, 2), clients=[(torch.randn(201, 3), RARE)], loss=loss)


def test_reduced_precision_does_not_make_a_valid_loss_look_coupled():
    def round_by_batch_size(output, target):
        """Imitate a GPU, which uses TF32 for the products of a batch only."""
        is_rounded = len(target) > 1 and torch.get_float32_matmul_precision() != "highest"
        return functional.cross_entropy(output, target) * (1.01 if is_rounded else 1)

    clients = [(torch.randn(201, 3), RARE)]
    torch.set_float32_matmul_precision("high")
    try:
        result = simulate(model=nn.Linear(3, 2), clients=clients, loss=round_by_batch_size)
    finally:
        torch.set_float32_matmul_precision("highest")
    assert result.params.isfinite().all()


@pytest.mark.extended
@pytest.mark.parametrize(
    "runtime", [Loop(), pytest.param(Vmapped(program="recorded"), marks=pytest.mark.slow)]
)
def test_without_noise_and_clipping_it_is_sgd(runtime):
    given = {"runtime": runtime, "batch_size": None, "l2": 0.1}
    plain = simulate(privacy=None, **given)
    private = simulate(privacy=ExamplePrivacy(clip=1e9, noise=0, delta=1e-3), **given)
    torch.testing.assert_close(plain.params, private.params, rtol=0, atol=1e-13)
    assert private.history[-1]["local_loss"] == pytest.approx(plain.history[-1]["local_loss"])
    assert private.history[-1]["epsilon"] is None


def test_a_new_client_adapts_the_model_by_plain_steps():
    """What it gets stays with it, so that there is nothing to hide."""
    model, x, y = opacus_example()
    privacy = ExamplePrivacy(clip=1e-3, noise=1, delta=1e-3)
    result = simulate(local_sgd(0.5, 1), 1, model=model, clients=[(x, y)], privacy=privacy)
    by_hand = deepcopy(result.model)
    functional.cross_entropy(by_hand(x), y).backward()
    adapted = result.adapted_model(x, y, steps=1)
    for one, other in zip(by_hand.parameters(), adapted.parameters(), strict=True):
        assert one.grad is not None
        torch.testing.assert_close(one - 0.5 * one.grad, other, rtol=0, atol=1e-12)


def test_a_batch_of_one_takes_steps_of_the_length_of_the_clip():
    privacy = ExamplePrivacy(clip=1e-3, noise=0, delta=1e-3)
    start = torch.cat([p.detach().flatten() for p in network().parameters()])
    result = simulate(local_sgd(1, 1), 1, clients=clients((1,)), privacy=privacy)
    assert (result.params - start).norm().item() == pytest.approx(1e-3)


def test_one_example_moves_the_sum_by_no_more_than_the_clip():
    rows = torch.tensor([[3.0, 4.0], [float("nan"), 0.0], [0.0, 1e10], [7.0, 7.0]])
    mean = PrivateGradients(clip=1, noise=0).compute_noisy_mean(
        rows, torch.tensor([3, 2]), KeyedStream(torch.tensor(0))
    )
    torch.testing.assert_close(mean, torch.tensor([0.3, 0.9]))


def test_an_example_without_a_finite_loss_does_not_stop_its_client():
    """Leaving out the whole update would tell that the example is there."""
    x, y = (part.double() for part in clients((6,))[0])
    x[2] = 1e200
    result = simulate(rounds=1, clients=[(x, y)], batch_size=None)
    assert result.params.isfinite().all() and np.isfinite(result.history[-1]["local_loss"])


def test_the_noise_has_the_deviation_of_the_formula_in_an_empty_batch_too():
    private, rows = PrivateGradients(clip=2, noise=1.5), torch.ones(4, 40_000)
    first, second = (
        private.compute_noisy_mean(rows, torch.tensor([0, 5]), KeyedStream(torch.tensor(key)))
        for key in (1, 2)
    )
    assert first.std().item() == pytest.approx(0.6, rel=0.02)
    assert abs(torch.corrcoef(torch.stack([first, second]))[0, 1]) < 0.02


def test_each_example_joins_a_batch_independently():
    indices, sizes = draw_poisson_batches(np.arange(100, 150), 4000, 10, np.random.default_rng(0))
    assert sizes[:, 0].mean() == pytest.approx(10, abs=0.2) and set(sizes[:, 1]) == {10}
    assert sizes[:, 0].var() == pytest.approx(8, rel=0.1)
    joined = [row[:size] for row, size in zip(indices, sizes[:, 0], strict=True)]
    assert all(len(set(row)) == len(row) for row in indices)
    shares = np.bincount(np.concatenate(joined) - 100, minlength=50) / 4000
    assert len(shares) == 50 and abs(shares - 0.2).max() < 0.03
    whole, sizes = draw_poisson_batches(np.arange(5), 2, 10, np.random.default_rng(0))
    assert whole.tolist() == [[0, 1, 2, 3, 4]] * 2 and sizes.tolist() == [[5, 5]] * 2


@pytest.mark.extended
@pytest.mark.parametrize(("sizes", "epsilon"), [((600,), 3.57), ((600, 100, 300), 28.6)])
def test_the_worked_examples_of_the_account(sizes, epsilon):
    """B = 32, z = 1.1 and 200 steps: the smallest client decides."""
    everyone = np.arange(len(sizes))
    taken = ReleaseCounter(len(sizes), lambda _: (everyone, np.full(len(sizes), 10)))
    batches = LocalBatches(len(sizes), 1.0, 32 / np.array(sizes), taken, len(sizes))
    assert batches.curve(1.1, 1e-4)(20) == pytest.approx(epsilon, abs=0.05)


@pytest.mark.extended
def test_clients_pay_for_the_rounds_that_they_were_invited_to():
    def spent(**options: Any) -> list[float]:
        return [row["epsilon"] for row in simulate(rounds=4, participation=0.25, **options).history]

    some, all_the_time = spent(), spent(availability=Markov())
    assert some == sorted(some) and some[-1] < all_the_time[-1]
    assert all_the_time == [row["epsilon"] for row in simulate(rounds=4).history]


@pytest.mark.extended
@pytest.mark.parametrize("between", [pytest.param((), marks=pytest.mark.slow), (nn.Dropout(0.5),)])
def test_every_runtime_gives_the_same_run(between):
    runs = [
        simulate(model=network(*between), runtime=runtime).params
        for runtime in (Loop(), Vmapped(program="direct"), Vmapped(program="recorded"))
    ]
    for other in runs[1:]:
        torch.testing.assert_close(runs[0], other, rtol=0, atol=1e-12)


@pytest.mark.extended
def test_personal_parameters_are_clipped_with_the_others():
    given = {"personal": ["2"], "model": network(nn.Tanh())}
    runs = [simulate(runtime=runtime, **given).params for runtime in (Loop(), Vmapped())]
    torch.testing.assert_close(*runs, rtol=0, atol=1e-12)


@pytest.mark.extended
def test_a_run_goes_on_after_an_interruption(tmp_path):
    whole = simulate(rounds=4)
    keep = {"checkpoint": Checkpointing(every=1, keep=True), "resume": tmp_path}
    simulate(rounds=2, **keep)
    with pytest.raises(ValueError, match="another run"):
        simulate(rounds=4, privacy=ExamplePrivacy(delta=1e-3, noise=2, seed=0), **keep)
    resumed = simulate(rounds=4, **keep)
    assert torch.equal(whole.params, resumed.params)
    assert [row["epsilon"] for row in whole.history] == [row["epsilon"] for row in resumed.history]


def test_a_round_is_not_repeated_with_another_result():
    run = cast(Any, SimpleNamespace(privacy_key=0, population=InProcessPopulation()))
    assert find_restart_cause(run, "1.0", "1.0", has_checkpoint=False) == ""
    assert "fedlocal 1.1 may compute it differently" in find_restart_cause(run, "1.0", "1.1", True)
    run.privacy_key = draw_secret_key()
    assert find_restart_cause(run, "1.0", "1.0", has_checkpoint=True) == ""
    assert "its key" in find_restart_cause(run, "1.0", "1.0", has_checkpoint=False)
    run.population = object()
    assert "other nodes may answer" in find_restart_cause(run, "1.0", "1.0", True)


@pytest.mark.extended
def test_goal_and_calibration():
    goal = {"goal": Goal("epsilon", 25.0), "evaluate": Evaluate(every=1)}
    ended = simulate(rounds=50, **goal).history
    assert 1 < len(ended) < 50 and ended[-1]["epsilon"] <= 25
    found = simulate(rounds=3, privacy=ExamplePrivacy(epsilon=5, delta=1e-3))
    assert found.history[-1]["epsilon"] == pytest.approx(5, rel=1e-3)
    assert found.privacy["protected"] == "an example of a client"


class Centred(nn.Module):
    def forward(self, x):
        return x - x.mean(0)


class Looking(Correction):
    def correct(self, grad, x, state, view):
        return grad + view.gradient(view.start)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("strategy", "options", "said"),
    [
        (scaffold(0.1, 4, option="I"), {}, "reads all examples of a client"),
        (mime(0.1, 4), {}, "reads the clients' gradients"),
        (anytime_minibatch(0.1, 1.0), {}, "privacy does not account for|by the clock"),
        (replace(local_sgd(0.1, 4), correction=Looking()), {}, "a second gradient in a step"),
        (ditto(0.1, 4), {}, r"companion=Ditto\(.* reads a second gradient in a step"),
        (fedala(0.1, 4), {}, r"companion=MiniBatchStart\(.* reads all examples of a client"),
        (None, {"model": network(nn.BatchNorm1d(4))}, "use GroupNorm in place of BatchNorm"),
        (
            None,
            {"model": network(nn.BatchNorm1d(4, track_running_stats=False))},
            "use GroupNorm in place of BatchNorm",
        ),
        (None, {"model": nn.Sequential(Centred(), nn.Linear(3, 1))}, "other examples of the batch"),
        (None, {"goal": Goal("train_loss", 0.1)}, "goal.metric=train_loss"),
        (None, {"privacy": ExamplePrivacy(delta=0.1)}, "reveal one of the 50 examples"),
    ],
)  # fmt: skip
def test_what_breaks_it_is_refused_by_name(strategy, options, said):
    with pytest.raises(ValueError, match=said):
        simulate(strategy, **options)
