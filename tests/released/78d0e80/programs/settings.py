"""Settings of 0.6: streamed data, frozen parameters in 16 bits, and the forms of other code."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

import fedlocal
import strategies

x = torch.arange(160, dtype=torch.float64).cos().reshape(4, 10, 4)
sets = [TensorDataset(part[k:], (part[k:, 1] > 0).long()) for k, part in enumerate(x)]
model = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 2)).double()
nn.utils.vector_to_parameters(torch.arange(44).double().sin() / 3, model.parameters())
RUNS = {
    "streamed": (strategies.vrl_sgd(0.1, 2), {"stream": True, "workers": 0}),
    "frozen": (strategies.fedavg(0.1, 2), {"frozen": ["0"], "frozen_dtype": "bfloat16"}),
    "scaffold": (strategies.scaffold(0.1, 2, momentum=0.5, form="niid_bench"), {}),
    "fednova": (strategies.fednova(0.1, 2, momentum=0.5, form="flower"), {}),
    "fedopt": (strategies.fedopt(0.1, 2, bias_correction=True), {}),
    "fedsmoo": (strategies.fedsmoo(0.1, 2, weight_decay=0.1, decay_in_sam=False), {}),
}
for name, (strategy, options) in RUNS.items():
    last = fedlocal.simulate(model, sets, strategy, 3, 4, device="cpu", **options).history[-1]
    print(name, f"{last['train_loss']:.6f}", last["uplink_bytes"])
