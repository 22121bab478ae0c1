"""The methods, compressors, periods and regions that version 0.4 added, on a small perceptron."""

from dataclasses import replace

import numpy as np
import torch
from torch import nn

import fedlocal
import strategies
from fedlocal.rounds.clock import RegionClock
from fedlocal.slots.compress import DCT, BinMeans, Cast, ChunkedTopK, TopK, link
from fedlocal.slots.inner.lr_schedules import CosineRate
from fedlocal.slots.period import BySpeed, Quorum
from strategies import diloco, fedavg, halos, hierarchical_fedavg

rng = np.random.default_rng(81)
clients = [(rng.normal(size=(12, 4)) + k / 4, (np.arange(12) + k) % 3) for k in range(4)]
model = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 3)).double()
nn.utils.vector_to_parameters(torch.from_numpy(rng.normal(size=35) / 2), model.parameters())
clock = RegionClock(spread=0.5, region_latency_seconds=0.2)


def show(name, strategy, rounds=4, **options):
    result = fedlocal.simulate(
        model, clients, strategy, rounds, 4, device="cpu", clock=clock, **options
    )
    row = result.history[-1]
    numbers = (result.params.sum().item(), row["train_loss"], row["sim_seconds"])
    sent = [row[key] for key in sorted(row) if key.endswith("link_bytes")]
    print(name, *(f"{number:.8f}" for number in numbers), sent)


for name in (
    "async_diloco decoupled_diloco des_loc eager_diloco fedacg fedams fedsmoo k_gt local_adam"
    " mofedsam muloco noloco scaffnew scallion slowmo_sgp sparse_loco streaming_diloco"
).split():
    show(name, getattr(strategies, name)(lr=0.02, period=4))
for name in "adamw beer d2 demo diana marina moniqua qg_dsgdm relay_sgd".split():
    show(name, getattr(strategies, name)(lr=0.02))
for name in ("fedvarp", "mifa"):
    show(name, getattr(strategies, name)(lr=0.02, period=4), participation=0.5)
show("ef21", strategies.ef21(uplink=TopK(0.2)))
show("ef21_bc", strategies.ef21_bc(uplink=TopK(0.2), downlink=TopK(0.3)))
show("sparta", strategies.sparta(lr=0.02, ratio=0.3))

uplinks = {
    **{name: Cast(name) for name in ("bf16", "fp16", "fp8", "fp4")},
    "two_bit": link(BinMeans(bits=2), error_feedback=True, per_layer=True),
    "chunk_topk": link(ChunkedTopK(k=1, chunk=2), error_feedback=True, decay=0.9),
    "dct_topk": link(DCT(ChunkedTopK(k=2, chunk=4), chunk=4), error_feedback=True),
}
for name, uplink in uplinks.items():
    show(name, replace(fedavg(0.1, 3), uplink=uplink))

show("outer schedule", diloco(0.02, 3, outer_lr=CosineRate(0.7, 4)))
show("by speed", fedavg(0.1, BySpeed(6)))
show("quorum", fedavg(0.1, Quorum(6, share=0.5)))
show("regions", hierarchical_fedavg(0.1, 3, regions=[0, 0, 0, 1], momentum=0.5))
show("halos", halos(0.02, 3, global_every=1, region_buffer=2), rounds=10)
