# Compare your method with FedAvg under NIID-Bench's partition, optimizer and batch size.
# The last line shrinks the recipe; for the benchmark, replace that line with dataset.root=DIR.
# The report also quotes the published result, which applies only to the whole benchmark.
# It calls the client weights of any custom `aggregate` unknown; here they are those of FedAvg.
# Needs no extras.
#
#   fedlocal -m experiment=niid_bench_fashion_mnist seed=0,1,2 \
#       strategy=fedavg,examples.own_method.Extrapolate \
#       dataset=digits model=mlp rounds=4

from copy import deepcopy
from dataclasses import dataclass

import torch

import fedlocal


@dataclass
class Extrapolate(fedlocal.Method):
    """Move the global model `factor` times as far as FedAvg does."""

    factor: float = 1.5

    @torch.no_grad()
    def aggregate(self, server, replies):
        before = deepcopy(server.model.state_dict())
        super().aggregate(server, replies)
        for name, p in server.model.named_parameters():
            p += (self.factor - 1) * (p - before[name])
