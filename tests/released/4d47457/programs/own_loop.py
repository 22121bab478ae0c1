"""A user's own training loop in 0.9, on one rank, with `fedlocal.synchronize`."""

import torch
import torch.distributed as dist
from torch import nn

import fedlocal
from fedlocal.slots.compress import ErrorFeedback, TopK
from strategies import diloco, local_sgd, vrl_sgd

x = torch.arange(280, dtype=torch.float64).square().sin().reshape(7, 8, 5)
y = x[..., :3].argmax(2)


def run(name, strategy, optimizer_class):
    model = nn.Sequential(nn.Linear(5, 4), nn.Tanh(), nn.Linear(4, 3)).double()
    nn.utils.vector_to_parameters(torch.arange(39).double().cos() / 2, model.parameters())
    optimizer = optimizer_class(model.parameters(), 0.1)
    sync = fedlocal.synchronize(model, optimizer, strategy)
    for inputs, targets in zip(x, y, strict=True):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
        sync.step()
    sync.finish()
    print(name, f"{nn.functional.cross_entropy(model(x[0]), y[0]).item():.6f}")


dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
try:
    run("local_sgd", local_sgd(period=3), torch.optim.SGD)
    run("diloco", diloco(period=3), torch.optim.AdamW)
    run("vrl_sgd", vrl_sgd(period=3, uplink=ErrorFeedback(TopK(0.25))), torch.optim.SGD)
finally:
    dist.destroy_process_group()
