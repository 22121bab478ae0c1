"""FedProto: clients keep personalized models, and exchange class prototypes instead of weights.

The prototype of a class is the mean of the features of its examples. Each client's loss has a term
that pulls the features of an example toward the global prototype of its class. For features of
dimension D, a message contains D + 1 numbers per class.

    Tan, Long, Liu, Zhou, Lu, Jiang, Zhang. FedProto: Federated Prototype Learning across
    Heterogeneous Clients. 2022. https://arxiv.org/abs/2105.00243

Paper symbol -> name here: lambda -> ld, C-bar -> anchor (the global prototypes).

The following details are as in the authors' code:

- The prototype term is a mean squared error.
- The global prototype of a class is the mean over the clients that have that class.
- The features are those computed during the local steps, each counted once. They are not recomputed
  with the trained model.

`weights="examples"` weights each client by its number of examples of the class, as the paper does
(recalled from memory, not checked against the paper). The clients predict with their own last
layer, not with the nearest prototype, and all clients have the same architecture. With ld = 0, the
method is local training.
"""

from dataclasses import dataclass, replace
from typing import ClassVar

import torch
from torch import Tensor

from fedlocal.slots import Guarantee, Period, Rate, Round
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import ClassMeans, Weights
from fedlocal.slots.mixing.base import Weighted
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_number
from fedlocal.vectors.trees import ParamSpec, Tree


@dataclass(frozen=True)
class MeanOfClasses(Weighted):
    """Average each class's prototype (mean features) over the clients that saw the class.

    Attributes:
        ld: Weight of the prototype loss (the paper's lambda).
        layer: Name of the layer that outputs the features; None uses the last layer's input.
        weights: Weights of the clients in a prototype: "uniform", or "examples" of the class.
        shape: Shape of the prototype table; set by `bind`. It has a row per class, a column per
            feature, and a last column that marks the classes with a prototype.
    """

    ld: float = 1.0
    layer: str | None = None
    shape: tuple[int, ...] = ()
    suits_clients: ClassVar[bool] = True
    keeps_buffers: ClassVar[bool] = True

    def __post_init__(self) -> None:
        """Raise ValueError for a negative ld or unknown weights."""
        check_number("ld", self.ld, "; 0 is local training", least=0)
        if self.weights not in (None, "uniform", "examples"):
            raise ValueError(
                f"FedProto's weights must be uniform or examples, got {self.weights!r}"
            )

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Also require exact messages, because the server divides feature sums by counts."""
        exact = {Guarantee.LOSSLESS_UPLINK, Guarantee.LOSSLESS_DOWNLINK}
        return super().requires | exact | {Guarantee.FRESH_PUBLIC_COPY}

    @property
    def exchanges(self) -> ClassMeans:
        return ClassMeans(self.ld, self.layer)

    def bind(self, spec: ParamSpec) -> MeanOfClasses:
        return replace(self, shape=spec.shapes[0])

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        sums, counts = received.reshape(-1, *self.shape).tensor_split([-1], 2)
        seen = counts > 0
        means = sums / torch.where(seen, counts, 1.0)
        shares = seen.to(counts.dtype)
        if self.weights != "uniform":
            # A client's mini-batches give its class proportions, but not its dataset size.
            weight_per_example = info.weights.view(-1, 1, 1) / counts.sum(1, keepdim=True)
            shares = counts * weight_per_example
        total = shares.sum(0)
        mean = (shares * means).sum(0) / torch.where(total > 0, total, 1.0)
        new_prototypes = torch.cat([mean, torch.ones_like(total)], 1)
        # A class that nobody has seen keeps its mean.
        old_prototypes = anchor.reshape(self.shape)
        return torch.where(total > 0, new_prototypes - old_prototypes, 0.0).reshape(1, -1), state


def fedproto(
    lr: float | Rate = 0.1,
    period: int | Period = 10,
    ld: float = 1.0,
    layer: str | None = None,
    weights: Weights | None = None,
    epochs: float | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return FedProto, in which clients share class prototypes (mean features) instead of models.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them.
        ld: Weight of the prototype loss, the mean squared distance between an example's features
            and the global prototype of its class. With 0, each client trains alone.
        layer: Name of the layer whose output is used as the features. None means the input of the
            last layer.
        weights: Weights of the clients in the prototype of a class: "uniform" over the clients that
            have the class, or "examples" (also None) by their numbers of examples of the class.
        epochs: Number of local epochs per round, which overrides `period`. With None, the clients
            take `period` steps.
        momentum: Momentum of the clients' SGD. The momentum buffer starts every round at zero.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    return Strategy(
        inner=sgd(lr, "reset", momentum, nesterov, weight_decay),
        period=period_of(period, epochs),
        mixing=MeanOfClasses(ld, layer, weights=weights),
    )
