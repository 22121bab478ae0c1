"""Models, data and a method that stand in for user code in `fedlocal-check`."""

from collections.abc import Callable, Sequence
from math import prod
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from fedlocal.methods.method import Method
from fedlocal.methods.participants import Client

_HIDDEN = 8

# Lines that are common in models and right in plain PyTorch, but hard for vmap or a CUDA graph.
IDIOMS: dict[str, Callable[[Tensor], Tensor]] = {
    "zeros_to": lambda h: h + torch.zeros(_HIDDEN).to(h.device),
    "arange_to": lambda h: h + torch.arange(_HIDDEN).to(h.device) / _HIDDEN,
    "list_index": lambda h: h[:, [*range(_HIDDEN)]],
    "if_any": lambda h: h.nan_to_num() if h.isnan().any() else h,
    "item": lambda h: h / max(h.abs().max().item(), 1.0),
    "mask_index": lambda h: h - h[h > -9].mean(),
    "tensor_on_device": lambda h: h * torch.tensor([1.0] * _HIDDEN, device=h.device),
    # CUDA adds these terms in varying order.
    "index_add": lambda h: h.index_add(1, torch.arange(_HIDDEN, device=h.device) % 2, h),
}


class WithIdiom(nn.Module):
    """An MLP that applies one of `IDIOMS`, operations that are hard for vmap or CUDA graphs."""

    def __init__(self, input_shape: Sequence[int], num_outputs: int, idiom: str) -> None:
        super().__init__()
        self.first = nn.Linear(prod(input_shape), _HIDDEN)
        self.last = nn.Linear(_HIDDEN, num_outputs)
        self.idiom = idiom

    def forward(self, x: Tensor) -> Tensor:
        return self.last(IDIOMS[self.idiom](self.first(x).tanh()))


class WithLSTM(nn.Module):
    """A classifier that reads each input as a sequence, to test cuDNN's fused LSTM kernel."""

    def __init__(self, input_shape: Sequence[int], num_outputs: int) -> None:
        super().__init__()
        self.lstm = nn.LSTM(_HIDDEN, _HIDDEN, num_layers=2, batch_first=True)
        self.last = nn.Linear(_HIDDEN, num_outputs)

    def forward(self, x: Tensor) -> Tensor:
        return self.last(self.lstm(x.reshape(len(x), -1, _HIDDEN))[0][:, -1])


class _WithAdapter(nn.Module):
    """A frozen linear layer with a LoRA adapter; mimics peft's layout without requiring peft."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        down = nn.Linear(inputs, 2, bias=False)
        up = nn.Linear(2, outputs, bias=False)
        nn.init.zeros_(up.weight)
        self.base_layer = nn.Linear(inputs, outputs).requires_grad_(False)
        self.lora_A = nn.ModuleDict({"default": down})
        self.lora_B = nn.ModuleDict({"default": up})
        self.scaling = {"default": 2.0}
        self.fan_in_fan_out = False

    def forward(self, x: Tensor) -> Tensor:
        change = self.lora_B["default"](self.lora_A["default"](x))
        return self.base_layer(x) + self.scaling["default"] * change


def adapted(input_shape: Sequence[int], num_outputs: int) -> nn.Module:
    """Build the MLP on which LoRA strategies are tested; its first layer has a LoRA adapter."""
    return nn.Sequential(_WithAdapter(prod(input_shape), 24), nn.Tanh(), nn.Linear(24, num_outputs))


def smooth(input_shape: Sequence[int], num_outputs: int) -> nn.Module:
    """Build an MLP with the smooth activation tanh, on which mixed precision is tested.

    With ReLU, a rounding error could make the gradient jump.
    """
    return nn.Sequential(nn.Linear(prod(input_shape), 32), nn.Tanh(), nn.Linear(32, num_outputs))


def segmenter(input_shape: Sequence[int], num_outputs: int) -> nn.Module:
    """Return a convolution that classifies every pixel."""
    return nn.Conv2d(input_shape[0], num_outputs, 3, padding=1)


def log_probabilities(input_shape: Sequence[int], num_outputs: int) -> nn.Module:
    """Return a linear classifier whose outputs are log-probabilities."""
    return nn.Sequential(nn.Linear(prod(input_shape), num_outputs), nn.LogSoftmax(-1))


class Autocast(Method):
    """FedAvg as a custom `Method` whose training loop uses bfloat16 autocast."""

    def train(self, client: Client, message: Any) -> Any:
        client.model.load_state_dict(message)
        optimizer = client.optimizer()
        for x, y in client.batches():
            with torch.autocast(client.device.type, torch.bfloat16):
                loss = client.loss(client.model(x), y)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            client.log(loss=loss)
        return client.model.state_dict()


class LazyVectors(Dataset[tuple[Tensor, int]]):
    """A dataset of random vectors that are generated on access, to test streaming."""

    def __len__(self) -> int:
        return 160

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        return torch.randn(16, generator=torch.Generator().manual_seed(index)), index % 3
