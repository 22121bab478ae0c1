"""A random transform that writes into stored rows warns, and the same one on a copy does not."""

from contextlib import nullcontext
from functools import partial
from itertools import product

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, default_collate

from fedlocal import Method
from strategies import fedavg
from tests.support.data.streamed_sets import simulate
from tests.support.methods.problem import TEST

pytestmark = pytest.mark.extended

WARNING = "changes stored values in place. Such changes accumulate"


def vary_kinds(*kept):
    """Return a mark with both kinds of method, with and without a copy; all but `kept` are slow."""
    rows = [
        pytest.param(*row, marks=() if row in kept else pytest.mark.slow)
        for row in product([fedavg, Method], [False, True])
    ]
    return pytest.mark.parametrize(("kind", "copies"), rows)


def cut_out(x):
    x[torch.randint(len(x), (1,))] = 0
    return x


def cut_out_of_array(x):
    array = x.numpy()
    array[np.random.randint(len(x))] = 0
    return array


TRANSFORMS = {
    "tensor": cut_out,
    "array": cut_out_of_array,
    "scaled afterwards": lambda x: cut_out(x) / 2,
    "sometimes": lambda x: cut_out(x) if torch.rand(()) < 0.25 else x,
    "clamped": lambda x: x.clamp_(max=torch.rand(()).item()),
}


class Stored(Dataset):
    def __init__(self, transform, copies):
        self.x = TEST[0].clone()
        self.transform = transform
        self.copies = copies

    def __len__(self):
        return len(self.x)

    def __getitem__(self, row):
        return self.transform(self.x[row].clone() if self.copies else self.x[row]), TEST[1][row]


def collate(transform, examples):
    return default_collate([(transform(x), y) for x, y in examples])


@vary_kinds((fedavg, False), (fedavg, True))
@pytest.mark.parametrize("name", TRANSFORMS)
def test_each_transform(name, kind, copies, caplog):
    simulate(kind(period=1), [Stored(TRANSFORMS[name], copies)], stream=True)
    assert caplog.text.count(WARNING) == (not copies)


@vary_kinds((Method, False))
@pytest.mark.parametrize("form", ["loaded", "workers", "loader", "test set"])
def test_each_form_of_a_set(form, kind, copies, caplog):
    examples = Stored(cut_out, copies)
    settings = {
        "loaded": {"clients": [examples]},
        "workers": {"clients": [examples], "stream": True, "workers": 1},
        "loader": {"clients": [DataLoader(examples, 6)]},
        "test set": {"clients": [TEST], "test": examples, "stream": True},
    }
    simulate(kind(period=1), **settings[form])
    assert caplog.text.count(WARNING) == (not copies)


@pytest.mark.each_value(keep=["0-fedavg-False", "0-fedavg-True", "1-fedavg-False"])
@vary_kinds((fedavg, False), (fedavg, True), (Method, False))
@pytest.mark.parametrize("workers", [0, 1])
def test_a_collate_fn(workers, kind, copies, caplog):
    examples = Stored(torch.as_tensor, copies)
    loader = DataLoader(examples, 6, collate_fn=partial(collate, cut_out), num_workers=workers)
    # The trial of a built-in method notices that its batch changes between two calls.
    is_refused = kind is fedavg and not copies
    with pytest.raises(ValueError, match="different outcomes") if is_refused else nullcontext():
        simulate(kind(period=1), [loader])
    assert caplog.text.count(WARNING) == (not copies)


@vary_kinds((fedavg, False), (fedavg, True), (Method, False))
def test_a_write_that_replaces_the_last_one_is_harmless(kind, copies, caplog):
    def redraw(x):
        x[0] = torch.rand(())
        return x

    simulate(kind(period=1), [Stored(redraw, copies)], stream=True)
    assert WARNING not in caplog.text
