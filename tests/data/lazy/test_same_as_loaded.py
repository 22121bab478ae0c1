"""Without random transforms, a streamed run has the bits of the loaded one."""

import pytest
import torch
from torch import nn
from torch.utils.data import ConcatDataset, Subset

import fedlocal
import strategies
from fedlocal import CropFlip, Evaluate, LabelFlip, Vmapped
from fedlocal.runtime import execution_plan
from fedlocal.slots.mixing import FLTrust
from tests.support import fake_cuda
from tests.support.choices import sample
from tests.support.data.streamed_sets import Noisy, simulate
from tests.support.methods.problem import TEST, draw_clients, drop_times
from tests.support.strategies_in_conf import ANY_MODEL, strategy_of

pytestmark = pytest.mark.extended


def assert_same_runs(strategy, pairs=None, test=TEST, lists_labels=False, workers=0, **given):
    pairs = pairs or draw_clients()
    loaded = simulate(strategy, pairs, test=test, **given)
    test, *sets = [Noisy(*pair, lists_labels=lists_labels) for pair in (test, *pairs)]
    streamed = simulate(strategy, sets, test=test, stream=True, workers=workers, **given)
    assert streamed.params.equal(loaded.params) and streamed.executor == loaded.executor
    assert drop_times(streamed) == drop_times(loaded)
    return streamed


# Pairs of batches, full gradients, two gradients of one batch, and personalized models.
SPECIAL = ["vrl_sgd", "per_fedavg", "mime", "fedsam", "ditto"]


@pytest.mark.parametrize(
    "name", sample(sorted({*ANY_MODEL, *SPECIAL}), 100, keep={*SPECIAL, "ef21"} - {"fedsam"})
)
def test_every_strategy(name):
    assert_same_runs(strategy_of(name, "lr=0.1"), workers=int(name in SPECIAL))


OPTIONS = {
    "loop": {"runtime": "loop"},
    "recorded groups": {"runtime": Vmapped(3, program="recorded"), "workers": 2},
    "full batches": {"batch_size": 0},
    "accumulated": {"accumulate": 2},
    "private": {"privacy": fedlocal.ExamplePrivacy(noise=1.0, clip=1.0, seed=0)},
    "tuned clients": {"evaluate": Evaluate(clients=True, fine_tune_steps=2, batch_size=4)},
    "flipped labels": {"attack": LabelFlip(clients=[1]), "lists_labels": True},
    "server's examples": {"mixing": FLTrust(root_examples=5), "validation": TEST},
    "float32": {"dtype": "float32"},
}
COMBINED = "loop", "accumulated", "flipped labels", "float32"
OPTIONS["combined"] = {key: value for name in COMBINED for key, value in OPTIONS[name].items()}


@pytest.mark.parametrize(
    "option",
    [pytest.param(name, marks=pytest.mark.slow if name in COMBINED else ()) for name in OPTIONS],
)
def test_options(option):
    assert_same_runs(strategies.fedavg(lr=0.2, epochs=1), **OPTIONS[option])


@pytest.mark.slow
def test_compiled_steps():
    assert_same_runs(strategies.fedavg(lr=0.2, period=3), runtime=Vmapped(program="compiled"))


@pytest.mark.parametrize("workers", [pytest.param(0, marks=pytest.mark.slow), 2])
def test_images_are_augmented_and_trained_in_threads(monkeypatch, workers):
    monkeypatch.setattr(execution_plan, "MIN_THREADED_FLOPS", 1)
    monkeypatch.setattr(execution_plan, "choose_threaded_group_size", lambda *_: 1)
    layers = nn.Conv2d(3, 2, 3), nn.Flatten(), nn.Linear(2 * 4 * 4, 3)
    pairs = draw_clients((3, 6, 6))
    given = {"model": nn.Sequential(*layers), "augment": CropFlip(2), "dtype": "float32"}
    given["runtime"] = Vmapped(program="recorded")
    torch.set_num_threads(2)
    try:
        strategy = strategies.fedavg(lr=0.01, period=4)
        result = assert_same_runs(strategy, pairs, pairs[1], workers=workers, **given)
        assert "in parallel threads" in result.executor
    finally:
        torch.set_num_threads(1)


def test_clients_with_large_images_run_one_at_a_time():
    model = nn.Sequential(nn.Conv2d(3, 8, 1), nn.AdaptiveAvgPool2d(1), nn.Flatten())
    pairs, strategy = (
        [(torch.rand(6, 3, 224, 224), torch.arange(6))] * 2,
        strategies.fedavg(period=1),
    )
    result = assert_same_runs(strategy, pairs, pairs[0], True, model=model, rounds=1)
    assert result.executor.startswith("sequential")


@pytest.mark.parametrize("name", [pytest.param("fedavg", marks=pytest.mark.slow), "fedsam"])
def test_a_model_may_overwrite_its_inputs_and_a_batch_is_read_once(name):
    model = nn.Sequential(nn.Hardswish(inplace=True), nn.Linear(5, 3)).double()
    strategy, given = getattr(strategies, name)(lr=0.2, period=50), {"runtime": "loop"}
    assert_same_runs(strategy, draw_clients()[:1], model=model, **given)
    examples = Noisy(*draw_clients()[0], lists_labels=True)
    simulate(strategy, [examples], model, stream=True, **given)
    assert 600 < examples.reads < 800


def test_numeric_targets():
    pairs = [(x, x.sum(1)) for x, _ in draw_clients()]
    assert_same_runs(strategies.fedavg(lr=0.05), pairs, pairs[0], model=nn.Linear(5, 1).double())


def test_tensors_beside_datasets_and_test_sets_of_clients():
    pairs, strategy = draw_clients(), strategies.fedavg(lr=0.2)
    sets = [pairs[0], *(Noisy(*pair) for pair in pairs[1:])]
    loaded = simulate(strategy, pairs, client_test=[pairs[1], None, pairs[3], None])
    streamed = simulate(strategy, sets, client_test=[sets[1], None, sets[3], None], stream=True)
    assert drop_times(streamed) == drop_times(loaded)


def test_a_hugging_face_dataset():
    from datasets import Dataset

    pairs, strategy = draw_clients()[:2], strategies.fedavg(lr=0.2, period=2)
    sets = [Dataset.from_dict({"x": x.tolist(), "label": y.tolist()}) for x, y in pairs]
    assert simulate(strategy, sets, stream=True).params.equal(simulate(strategy, sets).params)


def test_only_batches_reach_a_gpu():
    pairs, strategy = [(x.float(), y) for x, y in draw_clients()], strategies.fedavg(0.2, 2)
    given = {"device": "gpu", "dtype": "float32", "runtime": Vmapped(program="recorded")}
    with fake_cuda.present():
        sets = [Noisy(*pair) for pair in pairs]
        streamed = simulate(strategy, sets, test=sets[0], stream=True, **given)
        loaded = simulate(strategy, pairs, test=pairs[0], **given)
        torch.testing.assert_close(streamed.params.cpu(), loaded.params.cpu())
    assert "batches are read on the host" in streamed.executor


def test_listed_labels_spare_a_pass_over_the_examples():
    x, y = TEST[0].repeat(100, 1), TEST[1].repeat(100)
    for lists_labels, most in ((True, 400), (False, 4400)):
        whole = Noisy(x, y, lists_labels=lists_labels)
        clients = [Subset(whole, range(2000)), ConcatDataset([Subset(whole, range(2000, 4000))])]
        evaluate = Evaluate(train_examples=10)
        simulate(strategies.fedavg(period=2), clients, stream=True, evaluate=evaluate)
        assert most - 400 < whole.reads < most


def test_labels_that_the_dataset_changes_are_read_from_its_examples():
    x, y = draw_clients()[1]
    renumbered, strategy = Noisy(x, 2 - y), strategies.fedavg(lr=0.2)
    renumbered.targets = y
    streamed = simulate(strategy, [renumbered], stream=True)
    assert drop_times(streamed) == drop_times(simulate(strategy, [(x, 2 - y)]))
