"""A model's writes to buffers, parameters and attributes act as in a plain loop, or are named."""

from collections import deque
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import fedlocal
from fedlocal import Vmapped
from strategies import ditto
from tests.support.equal_weights import local_sgd
from tests.support.usercode import plain
from tests.support.usercode.writers import (
    Constrained,
    Writer,
    assign_max_norm,
    make_clients,
    make_tracker,
    make_zero_branch,
)

pytestmark = [pytest.mark.extended, pytest.mark.filterwarnings("error::UserWarning")]
TRACED = Vmapped(program="recorded")
CLIENTS = make_clients()


def train(model, runtime=TRACED, clients=CLIENTS, rounds=2, steps=3, method=local_sgd, **options):
    return fedlocal.simulate(
        model, clients, method(plain.RATE, steps), rounds, plain.BATCH, F.cross_entropy,
        batch_order="round", runtime=runtime, device="cpu", **options,
    )  # fmt: skip


def assert_plain(result, model, clients=CLIENTS, **options):
    expected = plain.local_sgd(model, clients, F.cross_entropy, **options)
    assert plain.largest(dict(result.model.state_dict()), expected.tensors) < 1e-12


def write_every(calls, write):
    def count(layer, h):
        layer.count += 1
        if layer.count % calls == 0:
            write(layer, h.detach())

    return Writer(count)


def store_gradient(layer, h):
    h.register_hook(lambda grad: (layer.shift.add_(grad.sum(0)), grad)[1])


STORED = {
    "zero before BatchNorm": make_zero_branch,
    "running maximum": make_tracker,
    "buffer in every fifth call": lambda: write_every(5, lambda m, h: m.shift.copy_(h[0])),
    "buffer in the backward pass": lambda: Writer(store_gradient),
    "recomputed BatchNorm": lambda: Writer(
        lambda m, h: checkpoint(m.norm, h, use_reentrant=False), norm=nn.BatchNorm1d(4)
    ),
    "parameter by assignment": lambda: Constrained(assign_max_norm),
    "parameter in place": lambda: Constrained(lambda w: w.data.clamp_(-0.01, 0.01)),
    "parameter in every fifth call": lambda: write_every(5, lambda m, h: m.bias.data.mul_(0.5)),
}


@pytest.mark.each_value(keep=["buffer in the backward pass-loop"])
@pytest.mark.parametrize("runtime", ["loop", TRACED])
@pytest.mark.parametrize("name", STORED)
def test_a_write_is_stored(name, runtime):
    model = plain.seeded(STORED[name])
    assert_plain(train(model, runtime), model)


def test_a_parameter_write_is_stored_with_accumulation():
    model = plain.seeded(STORED["parameter by assignment"])
    assert_plain(train(model, accumulate=2), model)


def test_a_write_to_a_personal_parameter_is_stored():
    model = plain.seeded(STORED["parameter by assignment"])
    assert_plain(train(model, personal=["weight"]), model, personal=["weight"])


def test_l2_applies_to_the_written_parameter():
    model = plain.seeded(STORED["parameter by assignment"])
    decayed = train(model, method=lambda *given: local_sgd(*given, weight_decay=0.5))
    assert (train(model, l2=0.5).params - decayed.params).abs().max() < 1e-12


def test_a_parameter_write_that_a_method_loses_is_refused():
    with pytest.raises(ValueError, match="writes to the parameter weight, but such writes are"):
        train(plain.seeded(STORED["parameter by assignment"]), method=ditto)


def test_a_buffer_write_after_the_trial_is_refused_with_a_checkpoint(tmp_path, caplog):
    model = plain.seeded(lambda: write_every(140, lambda m, h: m.shift.data.copy_(h[0])))
    options = {"clients": CLIENTS[:1], "rounds": 4, "steps": 50, "resume": tmp_path}
    with pytest.raises(ValueError, match="forward has changed the buffer shift"):
        train(model, **options, checkpoint=fedlocal.Checkpointing(every=100))
    assert len(fedlocal.read_checkpoint(tmp_path).history) == 2
    with fedlocal.accept("model_state"):
        assert train(model, rounds=1, steps=280).is_finished
    assert caplog.text.count("forward has changed the buffer shift") == 1


def test_a_frozen_parameter_is_refused_when_it_changes():
    model = plain.seeded(lambda: write_every(140, lambda m, h: m.bias.data.mul_(0.5)))
    assert len(train(model, frozen=["bias"]).history) == 2
    with pytest.raises(ValueError, match="forward writes to the parameter bias"):
        train(model, rounds=1, steps=140, frozen=["bias"])


class Keeper(nn.Linear):
    """Updates an attribute in train mode. It has no buffer, for whose writes a trial would wait."""

    def __init__(self, update, initial):
        super().__init__(4, 4)
        self.update, self.state = update, initial

    def forward(self, x):
        h = super().forward(x)
        if self.training:
            self.state = self.update(self.state, h.detach())
        return h


STATES = {
    "number": lambda: Keeper(lambda n, h: n + 1, 0),
    "array": lambda: Keeper(lambda n, h: n + 1, np.zeros(1)),
    "tensor": lambda: Keeper(lambda n, h: n + 1, torch.zeros(())),
    "tensor in place": lambda: Keeper(lambda n, h: n.add_(1), torch.zeros(())),
    "unchanged maximum": lambda: Keeper(lambda top, h: top.maximum(h.max()), torch.tensor(99.0)),
    "number of the first batch": lambda: Keeper(lambda std, h: std or h.std().item(), None),
    "queue": lambda: Writer(lambda m, h: m.state.append(h.detach()), state=deque(maxlen=9)),
    "dict": lambda: Writer(lambda m, h: m.state.update(n=m.state["n"] + 1), state={"n": 0}),
    "object": lambda: Keeper(lambda old, h: SimpleNamespace(n=old.n + 1), SimpleNamespace(n=0)),
    "cached weights": lambda: Writer(
        lambda m, h: h + 0 * m.state.setdefault("bias", m.bias.detach().clone()), state={}
    ),
}


@pytest.mark.parametrize("name", STATES)
def test_state_in_an_attribute_is_refused_or_not_traced(name):
    with pytest.raises(ValueError, match="forward changes the attribute state"):
        train(plain.seeded(STATES[name]), rounds=1)
    with fedlocal.accept("model_state"):
        result = train(plain.seeded(STATES[name]), rounds=1)
    assert "run eagerly; one client at a time: the model writes to state" in result.executor


class LastMean(nn.Linear):
    mean = 0

    def forward(self, x):
        if not self.training:
            return super().forward(x - self.mean)
        self.mean = x.mean(0)
        return super().forward(x)


def test_an_attribute_that_only_evaluations_read_is_refused():
    with pytest.raises(ValueError, match="forward changes the attribute mean"):
        train(LastMean(4, 4).double())


def test_a_counter_counts_only_local_steps():
    def thaw(layer, h):
        layer.calls += 1
        return h if layer.calls > 7 else h.detach()

    model = plain.seeded(lambda: nn.Sequential(Writer(thaw, calls=0), nn.Linear(4, 4)))
    run = {"clients": CLIENTS[:1], "rounds": 1, "steps": 10}
    with fedlocal.accept("model_state"):
        assert_plain(train(model, **run), model, **run)


def cache_by_shape(layer, h):
    if layer.cache is None or layer.cache.shape != h.shape:
        layer.cache = torch.arange(4.0).expand(h.shape).to(h)
    return h + layer.cache


class Table(nn.Linear):
    def __init__(self, table):
        super().__init__(4, 4)
        self.length = 0
        self.register_buffer("table", table, persistent=False)

    def forward(self, x):
        if len(x) > self.length:
            self.length, self.table = len(x), torch.arange(len(x)).to(x.dtype).cos()
        return super().forward(x) + self.table[: len(x), None]


def test_statistics_that_change_their_size_are_refused():
    model = Writer(lambda m, h: setattr(m, "shift", h.detach()[0]), shift=torch.zeros(1))
    with pytest.raises(ValueError, match="changes the size of one of the buffers shift"):
        train(model.double())


HARMLESS = {
    "growing table": lambda: Table(torch.zeros(2)),
    "table that starts as None": lambda: Table(None),
    "cache by shape": lambda: Writer(cache_by_shape, cache=None),
    "cache in a dict": lambda: Writer(
        lambda m, h: h * m.cache.setdefault(len(h), torch.full(h.shape, 2.0)), cache={}
    ),
    "last features": lambda: Keeper(lambda _, h: h, None),
    "batch size": lambda: Keeper(lambda _, h: len(h), None),
    "moved buffer": lambda: Writer(lambda m, h: setattr(m, "shift", m.shift.to(h))),
    "recomputed constant": lambda: Writer(lambda m, h: setattr(m, "shift", h.new_zeros(4))),
    "LSTM": lambda: Writer(lambda m, h: m.lstm(h[None])[0][0], lstm=nn.LSTM(4, 4)),
}


@pytest.mark.parametrize("name", HARMLESS)
def test_a_write_without_state_stays_traced_and_is_not_sent(name):
    model = plain.seeded(HARMLESS[name])
    result = train(model)
    assert "steps recorded" in result.executor and result.server_state.buffers == ()
    assert_plain(result, model)


class FrozenInTraining(nn.Linear):
    def train(self, mode=True):
        self.bias.requires_grad_(False)
        return super().train(mode)


def test_train_may_freeze_a_parameter():
    model = plain.seeded(lambda: FrozenInTraining(4, 4))
    assert_plain(train(model), model)


def test_weight_decay_of_an_unused_parameter_is_named():
    model = plain.seeded(lambda: Writer(lambda m, h: h, spare=nn.Parameter(torch.ones(1))))
    assert_plain(train(model), model)
    with pytest.warns(UserWarning, match="the parameter spare got no gradient"):
        train(model, method=lambda *given: local_sgd(*given, weight_decay=0.5))


def test_a_late_write_to_an_attribute_is_refused():
    model = plain.seeded(lambda: write_every(5, lambda m, h: setattr(m, "gate", h[0])))
    with pytest.raises(ValueError, match="forward changes the attribute gate"):
        train(model)


def test_a_branch_next_to_a_recurrent_layer_gets_no_warning():
    def branch(layer, h):
        layer.total = h.sum().item()
        return layer.lstm(h[None])[0][0] if layer.total > -99 else h

    model = plain.seeded(lambda: Writer(branch, lstm=nn.LSTM(4, 4)))
    assert_plain(train(model), model)


def test_a_constraint_in_place_stays_batched_and_traced():
    result = train(plain.seeded(STORED["parameter in place"]))
    assert result.executor.endswith("2 clients at once; local steps recorded")
