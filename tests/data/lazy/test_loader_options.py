"""Loaders, transforms and generators mean what they mean in a plain PyTorch loop."""

import multiprocessing
import random
from collections import Counter
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils import data
from torch.utils.data import DataLoader, Dataset, TensorDataset, default_collate

import fedlocal
from fedlocal import Evaluate, Method
from strategies import fedavg, mime

pytestmark = pytest.mark.extended

both_kinds = pytest.mark.parametrize("kind", [fedavg, Method])
# For tests of the workers, which serve both kinds alike and are slow to start.
one_kind = pytest.mark.parametrize("kind", [pytest.param(fedavg, marks=pytest.mark.slow), Method])
X, Y = torch.eye(13, dtype=torch.float64), torch.arange(13) % 2
PAIRS = TensorDataset(X, Y)


def run(method, clients, rounds=1, **options):
    model = nn.Linear(13, 2, bias=False).double()
    nn.init.zeros_(model.weight)
    return fedlocal.simulate(model, clients, method, rounds, device="cpu", **options)


def count_draws(kind, *loaders, **length):
    """Return the sum over the steps of each example's share of the batch, averaged over clients."""
    result = run(kind(1.0, **length), loaders, loss=lambda output, y: -output[:, 0].mean())
    return result.model.weight[0].detach().numpy()


@dataclass
class Transformed(Dataset):
    transform: object
    held: object = None

    def __len__(self):
        return len(X)

    def __getitem__(self, row):
        return self.transform(self.held, row), Y[row]


def add_noise(held, row):
    return X[row] + torch.rand(13) + np.random.rand() + random.random()


@pytest.mark.each_value
@both_kinds
@pytest.mark.parametrize(
    "options",
    [
        {"batch_size": 2, "sampler": data.SubsetRandomSampler([1, 4, 7, 10])},
        {"batch_size": 2, "sampler": range(1, 13, 3)},
        {"batch_sampler": data.BatchSampler([10, 7, 4, 1], 2, False)},
    ],
)
def test_a_sampler_selects_the_rows(kind, options):
    shares = count_draws(kind, DataLoader(PAIRS, **options), epochs=1)
    assert shares == pytest.approx((np.arange(13) % 3 == 1) / 2)


class Oversampler:
    def __init__(self, length):
        self.length = length

    def __iter__(self):
        return (random.choice([1, 1, 1, 4, 7, 10]) for _ in range(self.length))


@pytest.mark.each_value
@both_kinds
@pytest.mark.parametrize(
    "options",
    [
        {"batch_sampler": [[10], [7, 1], [4]]},
        {"batch_size": 1, "sampler": Oversampler(4)},
        {"batch_size": 1, "sampler": Oversampler(10**18)},
    ],
)
def test_a_custom_sampler_only_selects_the_rows_and_is_named(kind, options, caplog):
    shares = count_draws(kind, DataLoader(PAIRS, **options), epochs=1)
    assert shares == pytest.approx(1.0 * (np.arange(13) % 3 == 1))
    (warning,) = caplog.messages
    assert [*options][-1] in warning and "only selects" in warning


@both_kinds
def test_a_custom_sampler_sets_the_length_of_an_epoch(kind):
    loader = DataLoader(PAIRS, 2, sampler=Oversampler(14))
    assert run(kind(epochs=1), [loader]).history[-1]["local_steps"] == 7


@pytest.mark.each_value
@both_kinds
@pytest.mark.parametrize(("size", "drops", "steps"), [(4, True, 6), (4, False, 7), (20, True, 2)])
def test_drop_last_shortens_epochs_and_no_evaluation(kind, size, drops, steps):
    loader = DataLoader(PAIRS, size, drop_last=drops)
    metrics = {"count": lambda output, y: len(y)}
    row = run(kind(epochs=2), [loader], test=loader, metrics=metrics).history[-1]
    assert (row["local_steps"], row["test_count"]) == (steps, 13)


@both_kinds
def test_weights_set_draws_and_epoch_but_not_the_weight_of_the_client(kind):
    sampler = data.WeightedRandomSampler([3, 1, *[0] * 11], 2000)
    other = DataLoader(PAIRS, 3, sampler=data.SubsetRandomSampler([2, 3, 4]))
    shares = count_draws(kind, DataLoader(PAIRS, 200, sampler=sampler), other, epochs=1)
    assert shares[:2].sum() == pytest.approx(10 * 13 / 16) and not shares[5:].any()
    # Four standard deviations of 2,000 draws.
    assert shares[0] / shares[:2].sum() == pytest.approx(0.75, abs=0.04)
    with pytest.raises(ValueError, match="cannot follow the sampler of client 0"):
        run(mime(), [DataLoader(PAIRS, 4, sampler=sampler)])


@both_kinds
def test_weights_without_replacement_repeat_no_example_in_an_epoch(kind):
    sampler = data.WeightedRandomSampler([100, *[1] * 12], 6, replacement=False)
    shares = count_draws(kind, DataLoader(PAIRS, 2, sampler=sampler), epochs=1)
    assert Counter(shares) == {0.5: 6, 0.0: 7}


@both_kinds
def test_pinned_memory_and_a_distributed_sampler_are_quiet(kind, caplog):
    sampler = data.DistributedSampler(PAIRS, num_replicas=3, rank=1)
    shares = count_draws(kind, DataLoader(PAIRS, 1, sampler=sampler, pin_memory=True), epochs=1)
    assert shares == pytest.approx(np.bincount([*sampler], minlength=13))
    assert caplog.messages == []


@both_kinds
@pytest.mark.parametrize("option", [{"in_order": False}, {"generator": torch.Generator()}])
def test_an_unused_option_is_named_once(kind, option, caplog):
    run(kind(period=1), [DataLoader(PAIRS, 4, shuffle=True, **option)] * 2)
    (warning,) = caplog.messages
    assert next(iter(option)) in warning


@one_kind
def test_workers_call_the_loaders_init_function(kind):
    def open_file(worker):
        data.get_worker_info().dataset.held = X

    closed = Transformed(lambda held, row: held[row])
    options = {"num_workers": 1, "worker_init_fn": open_file, "multiprocessing_context": "fork"}
    found = run(kind(period=2), [DataLoader(closed, 4, **options)])
    assert found.params.equal(run(kind(period=2), [PAIRS], batch_size=4).params)


@one_kind
def test_a_batch_that_a_worker_cannot_send_is_read_here(kind, monkeypatch, caplog):
    def fail(*given, **named):
        raise RuntimeError("No space left on device")

    monkeypatch.setattr(torch.UntypedStorage, "_share_fd_cpu_", fail)
    first, second = (run(kind(period=2), [DataLoader(PAIRS, 4, num_workers=n)]) for n in (0, 1))
    assert first.params.equal(second.params) and "--shm-size" in caplog.text


@pytest.mark.each_value(keep=["default_rng-Method"])
@both_kinds
@pytest.mark.parametrize("create", [None, np.random.default_rng, np.random.RandomState])
def test_the_seed_fixes_loaded_transforms_for_every_method(kind, create):
    def train(kind, seed):
        own = create and Transformed(lambda rng, row: X[row] + rng.random(), create())
        return run(kind(0.1, 1), [own or Transformed(add_noise)], seed=seed, stream=False).params

    assert train(kind, 1).allclose(train(fedavg, 1), 0, 1e-15)
    assert not train(kind, 1).allclose(train(kind, 2))


@pytest.mark.each_value
@both_kinds
@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("name", ["test", "validation", "client_test", "evaluate"])
def test_an_augmented_evaluation_set_is_named(kind, name, stream, caplog):
    noisy = Transformed(add_noise)
    value = {"client_test": [noisy], "evaluate": Evaluate(clients=True)}.get(name, noisy)
    run(kind(period=1), [noisy], stream=stream, **{name: value})
    (warning,) = [line for line in caplog.messages if "scores are measured" in line]
    assert warning.startswith(name)


@pytest.mark.each_value
@both_kinds
@pytest.mark.parametrize("create", [np.random.default_rng, np.random.RandomState, random.Random])
def test_generators_that_start_equal_stay_equal(kind, create):
    def transform(generators, row):
        drawn.append([one.random() for one in generators])
        return X[row]

    drawn = []
    run(kind(period=2), [Transformed(transform, [*map(create, (7, 8, 7))])], stream=True)
    assert drawn and all(first == third != second for first, second, third in drawn)


def mask_inputs(examples, generator):
    x, y = default_collate(examples)
    return x * torch.rand(x.shape, generator=generator), y


class LateGenerator:
    generator = None

    def __call__(self, examples):
        self.generator = self.generator or torch.Generator().manual_seed(1)
        return mask_inputs(examples, self.generator)


@pytest.mark.each_value
@both_kinds
@pytest.mark.parametrize(
    "create", [LateGenerator, lambda: partial(mask_inputs, generator=torch.Generator())]
)
def test_the_generator_of_a_collator_follows_the_seed(kind, create):
    def train(workers, seed):
        loader = DataLoader(PAIRS, 13, collate_fn=create(), num_workers=workers)
        return run(kind(period=2), [loader], seed=seed).params

    assert train(0, 0).equal(train(2, 0)) and not train(0, 0).equal(train(0, 1))


@both_kinds
def test_a_dataset_that_overwrites_its_rows_is_detected(kind, caplog):
    def create():
        return [Transformed(lambda stored, row: stored[row].div_(2), 2 * X)]

    with pytest.raises(ValueError, match="example 0 of client 0 changes its stored values"):
        run(kind(), create(), stream=True)
    assert run(kind(), create()).params.equal(run(kind(), [PAIRS]).params)
    assert "changes its stored values" in caplog.text


@both_kinds
def test_a_loaded_dataset_that_no_seed_repeats_is_detected(kind, caplog):
    run(kind(period=1), [Transformed(lambda _, row: X[row] + np.random.default_rng().random())])
    assert "differs between two reads" in caplog.text


@both_kinds
def test_class_lists_are_compared_behind_wrappers(kind):
    first, second = TensorDataset(X, Y), TensorDataset(X, Y)
    first.class_to_idx, second.class_to_idx = {"ant": 0, "bee": 1}, {"bee": 0}
    with pytest.raises(ValueError, match="class 0 is 'ant' in part 0 of client 0, but 'bee'"):
        run(kind(period=1), [DataLoader(data.ConcatDataset([first, second]), 4)])


@pytest.mark.each_value
@both_kinds
@pytest.mark.parametrize("change", ["label", "period", "drop_last"])
def test_another_run_does_not_resume(kind, change, tmp_path):
    def train(change):
        labels = torch.arange(130) % 2
        labels[3] = change == "label"
        examples = TensorDataset(X.repeat(10, 1), labels)
        options = {"collate_fn": partial(default_collate), "drop_last": change == "drop_last"}
        method = kind(period=np.int64(1 + (change == "period")))
        kept = fedlocal.Checkpointing(every=1, keep=True)
        run(method, [DataLoader(examples, 4, **options)], resume=tmp_path, checkpoint=kept)

    train(None)
    with pytest.raises(ValueError, match="another run"):
        train(change)


@both_kinds
def test_generated_sets_do_not_repeat_one_another(kind):
    generated = Transformed(add_noise)
    row = run(kind(period=1), [generated], test=generated, validation=generated).history[-1]
    assert len({row["train_loss"], row["test_loss"], row["validation_loss"]}) == 3


@both_kinds
def test_a_loader_keeps_boolean_targets(kind):
    loader = DataLoader(TensorDataset(X, torch.stack([Y == 1, Y > 1], 1)), 13)
    result = run(kind(1.0, 1), [loader], loss=lambda output, mask: -output[mask].sum())
    assert result.model.weight.equal(torch.stack([Y, 0 * Y]).double())


@both_kinds
def test_repeated_indices_are_refused_and_a_random_collator_of_the_test_set_warns(kind, caplog):
    test = DataLoader(PAIRS, 4, collate_fn=LateGenerator())
    clients = [DataLoader(PAIRS, 2, sampler=[0, 1, 1])]
    with pytest.raises(ValueError, match="sampler repeats examples"):
        run(kind(period=1), clients)
    with fedlocal.accept("copies"):
        run(kind(period=1), clients, test=test)
    assert "sampler repeats examples" in caplog.text and "test: scores are measured" in caplog.text


@one_kind
def test_workers_start_under_the_start_method_of_joblib(kind):
    pytest.importorskip("joblib.externals.loky")
    before = multiprocessing.get_start_method(allow_none=True)
    multiprocessing.set_start_method("loky", force=True)
    try:
        first, second = (run(kind(period=2), [DataLoader(PAIRS, 4, num_workers=n)]) for n in (0, 1))
    finally:
        multiprocessing.set_start_method(before, force=True)
    assert first.params.equal(second.params)
