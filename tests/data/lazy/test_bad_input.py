"""Examples that cannot be streamed, or cannot be loaded, get one line that names the cause."""

import pytest
import torch
from torch.utils.data import IterableDataset

import strategies
from fedlocal import Evaluate, LabelFlip, Method
from fedlocal.data import arrays
from fedlocal.data.lazy import inputs
from tests.support.data.streamed_sets import Noisy, simulate
from tests.support.methods.problem import TEST

FEDAVG = strategies.fedavg(lr=0.2, epochs=1)


class Damaged(Noisy):
    """Its example 1 is not among those that are sampled at the start."""

    def __init__(self, damage):
        super().__init__(*TEST, lists_labels=True)
        self.damage = damage

    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return self.damage(x, y) if index == 1 else (x, y)


DAMAGES = {
    "x of example 1 of client 1 is float64 \\[4\\]|of example 1 of client 1 float64 \\[4\\]": (
        lambda x, y: (x[:4], y)
    ),
    "example 1 of client 1: x has 5 values that are NaN": lambda x, y: (x * torch.nan, y),
    "client 1: example 1 is a Tensor; it must be a pair": lambda x, y: x,
    "differs from the dataset's list of labels": lambda x, y: (x, (y + 1) % 3),
}


@pytest.mark.extended
@pytest.mark.each_value(keep=["differs from the dataset's list of labels-0"])
@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.parametrize("message", DAMAGES)
def test_a_bad_example_is_named_when_it_is_read(message, workers):
    clients = [Noisy(*TEST, lists_labels=True), Damaged(DAMAGES[message])]
    with pytest.raises(ValueError, match=message) as raised:
        simulate(FEDAVG, clients, stream=True, workers=workers)
    assert "\n" not in str(raised.value)


@pytest.mark.extended
def test_an_error_in_a_worker_has_the_users_frames():
    with pytest.raises(ZeroDivisionError) as raised:
        simulate(FEDAVG, [Damaged(lambda x, y: 1 / 0)], stream=True, workers=1)
    assert raised.traceback[-1].name == "<lambda>"
    assert raised.value.__notes__[0] == "while reading example 1 of client 0"


@pytest.mark.extended
def test_invalid_settings():
    class Endless(IterableDataset):
        def __iter__(self):
            yield from ()

    with pytest.raises(ValueError, match="client 0 is a Endless, whose examples cannot be read by"):
        simulate(FEDAVG, [Endless()], stream=True)
    with pytest.raises(ValueError, match="workers must be a whole number >= 0, got -1"):
        simulate(FEDAVG, [TEST], stream=True, workers=-1)
    with pytest.warns(UserWarning, match="workers has no effect without stream=True"):
        simulate(FEDAVG, [TEST], workers=2)
    with pytest.raises(ValueError, match="LabelFlip cannot change these streamed examples"):
        simulate(FEDAVG, [Noisy(*TEST)] * 2, stream=True, attack=LabelFlip(clients=[1]))


@pytest.mark.parametrize("strategy", [FEDAVG, Method()], ids=["built-in", "own"])
def test_a_dataset_that_will_not_fit_is_refused_before_it_is_read(strategy):
    class Huge(Noisy):
        def __len__(self):
            return 10**12

        def __getitem__(self, index):
            # A set that draws random numbers is probed first, and may be streamed.
            self.reads += 1
            return self.x[index], self.y[index]

    huge = Huge(*TEST)
    with pytest.raises(
        ValueError, match=r"loading 1,000,000,000,000 .* in Python with stream=True"
    ):
        simulate(strategy, [huge])
    assert huge.reads <= 2


def test_a_full_device_names_the_key():
    with (
        pytest.raises(torch.OutOfMemoryError) as raised,
        arrays.suggest_streaming_on_oom(9e9),
    ):
        raise torch.OutOfMemoryError("CUDA out of memory")
    assert (
        "take 9 GB" in raised.value.__notes__[0] and "dataset.stream" in raised.value.__notes__[0]
    )


@pytest.mark.extended
def test_a_read_that_will_not_fit_is_refused(monkeypatch):
    monkeypatch.setattr(inputs, "_LARGE_READ_BYTES", 0)
    monkeypatch.setattr(inputs, "read_available_memory", lambda: 2 * 200 * 5 * 8)
    clients = [Noisy(TEST[0].repeat(10, 1), TEST[1].repeat(10))]
    simulate(FEDAVG, clients, stream=True, evaluate=Evaluate(batch_size=50))
    with pytest.raises(ValueError, match="400 streamed examples are needed at once"):
        simulate(FEDAVG, clients, stream=True, batch_size=0)
