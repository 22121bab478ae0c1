"""The default hooks take unusual data and clients, and equal a plain loop on them."""

from copy import deepcopy

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Subset, TensorDataset

import fedlocal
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


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    "targets",
    [BITS, BITS[:, :1], BITS.view(-1, 1, 3, 1), torch.eye(3).double()[Y]],
    ids=["rows", "column", "masks", "one-hot"],
)
def test_lazy_bits_of_the_outputs_shape_get_the_squared_error(targets, form):
    shape = targets.shape[1:]
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, shape.numel()), nn.Unflatten(1, shape)).double()
    with pytest.warns(UserWarning, match="trains on their squared error; state the loss"):
        found = train_streamed(model, FORMS[form](X, targets))
    assert_close(found, train_plainly(model, X, targets, compute_half_square))


def test_loaded_bits_need_a_stated_loss():
    with pytest.raises(ValueError, match="choose a loss for such targets"):
        run(fedlocal.Method(), create_mlp(), [(X, BITS)], test=None)
