# Train a small GPT with DDP on the text of Python's help, and synchronize by DiLoCo.
# Needs no extra.
#
#   torchrun --standalone --nproc-per-node 2 examples/gpt_ddp.py
import os
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from torch import nn

import fedlocal
from strategies import diloco


class GPT(nn.Module):
    def __init__(self, width=64, depth=2, context=32):
        super().__init__()
        self.tokens = nn.Embedding(256, width)
        self.positions = nn.Parameter(torch.randn(context, width))
        options = {"dropout": 0.0, "activation": "gelu", "batch_first": True, "norm_first": True}
        layers = (nn.TransformerEncoderLayer(width, 4, 4 * width, **options) for _ in range(depth))
        self.layers = nn.ModuleList(layers)
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 256))
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(context))

    def forward(self, windows):
        """Return the loss of predicting each next byte of the windows [batch, context + 1]."""
        x = self.tokens(windows[:, :-1]) + self.positions
        for layer in self.layers:
            x = layer(x, self.mask, is_causal=True)
        return nn.functional.cross_entropy(self.head(x).flatten(0, 1), windows[:, 1:].flatten())


def main():
    has_gpus = torch.cuda.device_count() >= int(os.environ["LOCAL_WORLD_SIZE"])
    device = torch.device(f"cuda:{os.environ['LOCAL_RANK']}" if has_gpus else "cpu")
    if has_gpus:
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if has_gpus else "gloo", device_id=device if has_gpus else None)
    windows = torch.tensor([*"".join(topics.values()).encode()]).unfold(0, 33, 32)
    validation, train = windows[:512], windows[512:]
    sampler = torch.utils.data.DistributedSampler(train)
    loader = torch.utils.data.DataLoader(train, 16, sampler=sampler)

    model = nn.parallel.DistributedDataParallel(GPT().to(device))
    optimizer = torch.optim.AdamW(model.parameters(), 3e-3)
    sync = fedlocal.synchronize(model, optimizer, diloco(period=16))  # added
    for batch in loader:
        optimizer.zero_grad()
        model(batch.to(device)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        sync.step()  # added
    sync.finish()  # added

    if dist.get_rank() == 0:
        print(f"validation loss: {model.module(validation.to(device)).item():.3f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
