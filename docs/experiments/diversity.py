"""Gradient diversity within the clients of a finished run of the default MLP on digits."""

from statistics import fmean

import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from fedlocal.config.partitions_used import load_npz
from fedlocal.data import digits
from fedlocal.models import mlp
from fedlocal.report.runs import FinishedRun
from fedlocal.utils.run_layout import MODEL, PARTITION


def measure_diversity(run: FinishedRun) -> float:
    """Return the clients' mean gradient diversity at the final model; NaN if the run diverged."""
    if run.diverged:
        return torch.nan
    data, model = digits(), mlp((64,), 10)
    model.load_state_dict(load_file(run.folder / MODEL))
    clients = map(torch.tensor, load_npz(run.folder / PARTITION))
    return fmean(compute_diversity(model, data.x_train[own], data.y_train[own]) for own in clients)


def compute_diversity(model: nn.Module, x: Tensor, y: Tensor) -> float:
    """Return mean |g|^2 / |mean g|^2 over the gradients g of single examples."""

    def compute_loss(weights: dict[str, Tensor], x: Tensor, y: Tensor) -> Tensor:
        return nn.functional.cross_entropy(
            torch.func.functional_call(model, weights, x[None]), y[None]
        )

    parts = torch.vmap(torch.func.grad(compute_loss), (None, 0, 0))(
        model.state_dict(), x, y
    ).values()
    squares = sum(part.norm() ** 2 for part in parts) / len(x)
    return float(squares / sum(part.mean(0).norm() ** 2 for part in parts))
