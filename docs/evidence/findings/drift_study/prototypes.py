"""The study's small CNN, and VRL-SGD with a drift that leaks. Neither is part of the product."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from torch import Tensor, nn

from fedlocal.rounds import server
from fedlocal.slots import Correction, Strategy
from fedlocal.slots.correction.drift import MeanDriftState, encode_without_mean_drift
from fedlocal.vectors.trees import Tree
from strategies.vrl_sgd import DriftCorrection, DriftState, vrl_sgd


def small_cnn(input_shape: tuple[int, ...], num_outputs: int, norm: bool = False) -> nn.Module:
    """Build two strided convolutions and two dense layers; `norm` adds BatchNorm to the former."""
    channels, side, _ = input_shape
    layers: list[nn.Module] = []
    for width in (8, 16):
        layers.append(nn.Conv2d(channels, width, kernel_size=3, stride=2, padding=1))
        if norm:
            layers.append(nn.BatchNorm2d(width))
        layers.append(nn.ReLU())
        channels, side = width, (side + 1) // 2
    head = nn.Linear(channels * side**2, 64), nn.ReLU(), nn.Linear(64, num_outputs)
    return nn.Sequential(*layers, nn.Flatten(), *head)


@dataclass(frozen=True)
class LeakyDrift(DriftCorrection):
    """VRL-SGD's correction, whose updated drift is multiplied by `keep` in each round."""

    keep: float = 1.0

    def begin(
        self, state: DriftState, start: Tensor, control: Tree, full_gradient: Tree
    ) -> DriftState:
        state = super().begin(state, start, control, full_gradient)
        return state._replace(drift=self.keep * state.drift)


def leaky_vrl_sgd(keep: float, drift_rate: float | None = None, **options: Any) -> Strategy:
    """Build VRL-SGD with a leak, for runs in this process."""
    # The server's mean drift must leak too, and the product has no hook for that.
    server.encode_without_mean_drift = encode_and_leak
    return replace(vrl_sgd(**options), correction=LeakyDrift(keep, drift_rate=drift_rate or 1.0))


def encode_and_leak(
    encode: Callable[..., Any], correction: Correction, *arguments: Any
) -> tuple[Tree, MeanDriftState, Tensor]:
    """Encode the server's broadcast, and apply the clients' leak to its mean drift."""
    message, state, decoded = encode_without_mean_drift(encode, correction, *arguments)
    if isinstance(correction, LeakyDrift):
        state = state._replace(drift=correction.keep * state.drift)
    return message, state, decoded
