# HeteroFL: clients train parts of the global model, at three different widths.
# Needs no extras.
#
#   fedlocal strategy=examples.heterofl.HeteroFL rounds=20 \
#       model=examples.heterofl.Net

import math

import torch
from torch import nn

import fedlocal


class Net(nn.Module):
    def __init__(self, input_shape, num_outputs, client_id=0, width=64):
        super().__init__()
        self.rate = 0.5 ** (client_id % 3)
        self.hidden = nn.Linear(math.prod(input_shape), math.ceil(self.rate * width))
        self.head = nn.Linear(self.hidden.out_features, num_outputs)

    def forward(self, x):
        scaler = 1 / self.rate if self.training else 1
        return self.head((scaler * self.hidden(x.flatten(1))).relu())


def select_corner(tensor, shape):
    return tensor[tuple(slice(n) for n in shape)]


class HeteroFL(fedlocal.Method):
    def setup_server(self, server):
        server.model = server.new_model(0)  # client 0 has the full width
        models = map(server.new_model, range(len(server.num_examples)))
        server.state["shapes"] = [{k: v.shape for k, v in m.state_dict().items()} for m in models]

    def broadcast(self, server, client_id):
        shapes, weights = server.state["shapes"][client_id], server.model.state_dict()
        weights.update({k: select_corner(v, shapes[k]) for k, v in weights.items()})
        return weights

    def train(self, client, message):
        frozen = {name for name, p in client.model.named_parameters() if not p.requires_grad}
        return {k: v for k, v in super().train(client, message).items() if k not in frozen}

    def aggregate(self, server, replies):
        weights = server.model.state_dict()
        dtypes = {k: torch.promote_types(v.dtype, torch.float32) for k, v in weights.items()}
        sums = {k: torch.zeros_like(v, dtype=dtypes[k]) for k, v in weights.items()}
        counts = {name: torch.zeros_like(value) for name, value in sums.items()}
        for _, reply in replies:
            for name, value in reply.items():
                select_corner(sums[name], value.shape).add_(value)
                select_corner(counts[name], value.shape).add_(1)
        for name, value in weights.items():
            value.copy_(torch.where(counts[name] > 0, sums[name] / counts[name], value))
