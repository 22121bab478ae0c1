"""States of `synchronize` on two ranks, for a model that fills several buckets.

`add.py` runs this file with the code of a release, and passes the folder for the states.
"""

import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
import torch.distributed as dist
from torch import nn

import fedlocal
from tests.support.equal_weights import diloco, vrl_sgd
from tests.support.user_loop import launch

# The first has a state on the server, and the second a different state on each rank.
STRATEGIES = {"diloco": diloco(period=3), "vrl_sgd": vrl_sgd(period=3)}
# Version 0.9 makes three buckets, and splits the second tensor between the last two.
SHAPES = ((300, 7), (1100, 1000), (1000,))


def repeat_values(shape, shift):
    """Return values that compress well. Their period is a prime, so a misplaced part differs."""
    positions = torch.arange(torch.Size(shape).numel())
    return ((positions + shift) % 251 / 256).reshape(shape)


def start(name):
    model = nn.ParameterList(repeat_values(shape, shift) for shift, shape in enumerate(SHAPES))
    optimizer = torch.optim.SGD(model.parameters(), 0.125)
    return model, optimizer, fedlocal.synchronize(model, optimizer, STRATEGIES[name], examples=8)


def train(model, optimizer, sync, steps):
    """Minimize a quadratic loss whose curvature and minimum depend on the rank."""
    rank = dist.get_rank()
    targets = [repeat_values(shape, 50 + 100 * rank) for shape in SHAPES]
    for _ in range(steps):
        optimizer.zero_grad()
        errors = [(part - target).square() for part, target in zip(model, targets, strict=True)]
        loss = (1 + rank) * sum(error.sum() for error in errors)
        loss.backward()
        optimizer.step()
        sync.step()


def finish(model, optimizer, sync):
    """Return the model as a vector after four more steps."""
    train(model, optimizer, sync, 4)
    sync.finish()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def locate_state(folder, name, rank):
    return folder / f"{name}_rank_{rank}.pt"


def store_on_rank(folder):
    """Store the rank's state within the second round, and the final model."""
    rank = dist.get_rank()
    for name in STRATEGIES:
        model, optimizer, sync = start(name)
        train(model, optimizer, sync, 4)
        torch.save(sync.state_dict(), locate_state(folder, name, rank))
        final = finish(model, optimizer, sync)
        if rank == 0:
            torch.save({"version": fedlocal.__version__, "model": final}, folder / f"{name}_end.pt")


def resume_on_rank(folder, name):
    """Return the final model of a run that continues from the rank's stored state."""
    model, optimizer, sync = start(name)
    path = locate_state(folder, name, dist.get_rank())
    sync.load_state_dict(torch.load(path, weights_only=True))
    return finish(model, optimizer, sync)


if __name__ == "__main__":
    with TemporaryDirectory() as home:
        launch(2, Path(home), store_on_rank, Path(sys.argv[1]))
