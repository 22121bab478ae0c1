"""Batches of 0.7: any structure, `forward`, a size for each client; and American spellings."""

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

import fedlocal
import strategies

x = torch.arange(144, dtype=torch.float64).square().cos().reshape(3, 12, 4)
pairs = [(part, part[:, :3].argmax(1)) for part in x]
triples = [DataLoader(TensorDataset(part, part[:, :2], y), 4) for part, y in pairs]
records = [[{"x": row, "label": y} for row, y in zip(*pair, strict=True)] for pair in pairs]
dicts = [DataLoader(one, 4) for one in records]


def classify(model, batch):
    return model(batch["x"]), batch["label"]


def compute_loss(model, batch):
    return F.cross_entropy(*classify(model, batch), label_smoothing=0.1)


def run(name, model, clients, method, **options):
    for tensor in model.parameters():
        tensor.data = torch.arange(tensor.numel()).double().sin().view_as(tensor) / 2
    last = fedlocal.simulate(model, clients, method, 3, device="cpu", **options).history[-1]
    print(name, f"{last['train_loss']:.6f}", last["local_steps"], last["uplink_bytes"])


for method in (strategies.vrl_sgd(0.1, 2), fedlocal.Method(0.1, 2)):
    run("two inputs", nn.Bilinear(4, 2, 3), triples, method)
    run("dicts", nn.Linear(4, 3), dicts, method, forward=classify)
    run("own loss", nn.Linear(4, 3), dicts, method, forward=compute_loss)
weighted = strategies.fedavg(0.1, 2, weights="batch_size")
run("sizes", nn.Linear(4, 3), pairs, weighted, batch_size=[2, 4, 6])
run("spelling", nn.Linear(4, 3), pairs, strategies.fedopt(0.1, 2, optimizer="adam"), batch_size=4)
