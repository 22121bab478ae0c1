"""The default hooks take unusual data and clients, and equal a plain loop on them."""

from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, Subset, TensorDataset

import fedlocal
from fedlocal.objective.checks.loss_choice import compute_squared_error
from fedlocal.slots.inner import Momentum
from strategies import fedavg
from tests.support.data.streamed_sets import Noisy
from tests.support.methods.problem import TEST, assert_close, create_mlp, run

X, Y = TEST
BITS = (X[:, :3] > 0).double()
LR = 0.1
STEPS = 2
FORMS = {
    "loader": lambda x, y: DataLoader(TensorDataset(x, y), len(y)),
    "tensors": TensorDataset,
    "list": lambda x, y: [*zip(x, y, strict=True)],
    "dataset": lambda x, y: Subset(TensorDataset(x, y), range(len(y))),
}


def train_plainly(model, x, y, loss, momentum=0.0):
    model = deepcopy(model)
    optimizer = torch.optim.SGD(model.parameters(), LR, momentum)
    for _ in range(STEPS):
        optimizer.zero_grad()
        loss(model(x), y).backward()
        optimizer.step()
    return model.state_dict()


def train_streamed(model, examples, kind=fedlocal.Method, **settings):
    settings |= {"batch_size": len(X), "test": examples, "stream": True}
    return run(kind(LR, STEPS), model, [examples], 1, **settings).model.state_dict()


def compute_half_square(output, target):
    return (output - target).square().sum(-1).mean() / 2


@pytest.mark.extended
@pytest.mark.each_value(keep=["one-hot-list"])
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    "targets",
    [BITS, BITS[:, :1], BITS.view(-1, 1, 3, 1), torch.eye(3).double()[Y]],
    ids=["rows", "column", "masks", "one-hot"],
)
def test_lazy_bits_of_the_outputs_shape_need_a_stated_loss(targets, form):
    shape = targets.shape[1:]
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, shape.numel()), nn.Unflatten(1, shape)).double()
    with pytest.raises(ValueError, match="choose a loss for such targets"):
        train_streamed(model, FORMS[form](X, targets))
    found = train_streamed(model, FORMS[form](X, targets), loss=compute_squared_error)
    assert_close(found, train_plainly(model, X, targets, compute_half_square))


def test_loaded_bits_need_a_stated_loss():
    with pytest.raises(ValueError, match="choose a loss for such targets"):
        run(fedlocal.Method(), create_mlp(), [(X, BITS)], test=None)


class Imputer(nn.Module):
    def forward(self, x):
        return x.double().nan_to_num(0, 2, -2)


def compute_known_square(output, target):
    return ((output - target.nan_to_num()) * ~target.isnan()).square().mean()


IMPUTING = nn.Sequential(Imputer(), create_mlp(nn.BatchNorm1d(8)))
GAPS = X.where(X < 1, torch.nan)
RAW_PAIRS = {
    "missing inputs": (GAPS, Y, F.cross_entropy),
    "infinite inputs": (X.where(X < 1, torch.inf), Y, F.cross_entropy),
    "bytes": (X.abs().mul(3).byte(), Y, F.cross_entropy),
    "booleans": (X > 0, Y, F.cross_entropy),
    "missing targets": (X, GAPS[:, :3], compute_known_square),
}


@pytest.mark.extended
@pytest.mark.each_value(keep=["missing targets-loader"])
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("name", RAW_PAIRS)
def test_streamed_values_reach_a_model_that_handles_them(name, form, caplog):
    x, y, loss = RAW_PAIRS[name]
    found = train_streamed(IMPUTING, FORMS[form](x, y), loss=loss)
    assert_close(found, train_plainly(IMPUTING, x, y, loss))
    if name.startswith("missing"):
        assert "values that are NaN" in caplog.text


@pytest.mark.extended
@pytest.mark.parametrize("form", FORMS)
def test_streamed_clients_may_differ_in_their_dtype(form):
    clients = [FORMS[form](x, Y) for x in (X.float(), X.float().double())]
    method = fedlocal.Method(LR, STEPS)
    result = run(method, IMPUTING, clients, 1, batch_size=len(X), stream=True)
    assert_close(result.model.state_dict(), train_plainly(IMPUTING, X.float(), Y, F.cross_entropy))


@pytest.mark.extended
@pytest.mark.parametrize("workers", [0, 1])
def test_a_missing_input_outside_of_the_checked_sample_is_named_once(workers, caplog):
    x = X.index_fill(0, torch.tensor(1), torch.nan)
    found = train_streamed(IMPUTING, Noisy(x, Y, lists_labels=True), workers=workers)
    assert_close(found, train_plainly(IMPUTING, x, Y, F.cross_entropy))
    assert caplog.text.count("example 1 of client 0 has values that are NaN") == 1


@pytest.mark.parametrize("form", ["tensors", "list", "dataset"])
def test_built_in_methods_refuse_streamed_nan(form):
    with pytest.raises(ValueError, match="values that are NaN"):
        train_streamed(IMPUTING, FORMS[form](GAPS, Y), fedavg)


def test_a_mask_is_never_dropped():
    with pytest.raises(ValueError, match="is a masked array"):
        train_streamed(IMPUTING, Noisy(np.ma.masked_greater(X.numpy(), 1), Y))


def test_a_model_that_fails_on_bytes_gets_the_remedy():
    with pytest.raises(ValueError, match="for images pass x / 255"):
        train_streamed(create_mlp(), TensorDataset(X.abs().byte(), Y))


SMOOTHED = nn.CrossEntropyLoss(label_smoothing=0.2)


def substitute(model, batches, log):
    return SimpleNamespace(model=model, batches=batches, log=log, loss=SMOOTHED)


class Smoothing(fedlocal.Method):
    def train(self, client, message):
        return super().train(substitute(client.model, client.batches, client.log), message)


class InThread(Smoothing):
    def train(self, client, message):
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(super().train, client, message).result()


class OnServer(fedlocal.Method):
    def aggregate(self, server, replies):
        list(replies)
        self.train(substitute(server.model, lambda: [TEST] * STEPS, dict), None)


@pytest.mark.extended
def test_a_substitute_for_the_client_keeps_the_runs_optimizer_and_forward():
    def negate(model, batch):
        return model(-batch[0]), batch[1]

    inner = Momentum(LR, momentum=0.5)
    found = train_streamed(IMPUTING, TensorDataset(X, Y), Smoothing, inner=inner, forward=negate)
    assert_close(found, train_plainly(IMPUTING, -X, Y, SMOOTHED, momentum=0.5))


@pytest.mark.extended
@pytest.mark.parametrize("kind", [InThread, OnServer])
def test_a_substitute_outside_of_a_clients_hook_takes_plain_steps(kind):
    with pytest.warns(UserWarning, match="uses plain SGD at self.lr"):
        found = train_streamed(IMPUTING, TensorDataset(X, Y), kind)
    assert_close(found, train_plainly(IMPUTING, X, Y, SMOOTHED))
