"""The base classes for a strategy's use of LoRA adapters, and for averaging their products."""

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Literal, Self, get_args

from torch import Tensor, nn

from fedlocal.slots.component import Component
from fedlocal.slots.guarantees import Guarantee
from fedlocal.slots.inner.adamw import AdamW
from fedlocal.slots.inner.base import Buffered, Rate
from fedlocal.slots.inner.sgd import reject_unsupported_options, sgd
from fedlocal.slots.mixing.base import WeightedMean
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.spelling import accept_aliases
from fedlocal.vectors.lora import Adapter, find_adapters
from fedlocal.vectors.trees import ParamSpec

if TYPE_CHECKING:
    from fedlocal.slots.strategy import Strategy


Optimiser = Literal["sgd", "adamw"]


@dataclass(frozen=True)
class Adapters(Component):
    """The strategy component that decides which LoRA factors are trained and sent to the server.

    An adapter adds a low-rank product B A to a base weight. By default both A and B are trained and
    sent. `ParamSpec.adapters` holds their parameter names.
    """

    def prepare(self, model: nn.Module) -> tuple[Adapter, ...]:
        """Select the trained parameters in the run's copy of the model, and return its adapters.

        Raises:
            ValueError: The model has no adapters that suit the strategy.
        """
        return find_adapters(model)

    def shared(self, adapter: Adapter) -> tuple[str, ...]:
        """Return the names of the tensors of an adapter that must be in the shared vector."""
        return adapter.a, adapter.b

    def bind(self, spec: ParamSpec) -> Self:
        """Raise ValueError unless the shared vector contains the tensors that are aggregated."""
        if not spec.adapters:
            raise ValueError(
                "this method combines low-rank adapters, which it can locate only when fedlocal"
                " runs the whole simulation; use fedlocal.simulate or the command fedlocal, or"
                " strategies.fedavg"
            )
        for name in (name for adapter in spec.adapters for name in self.shared(adapter)):
            if name not in spec.names:
                raise ValueError(
                    f"this method combines {name}, which is frozen or personal; leave it out of"
                    " frozen= and personal=, or use strategy=fedavg"
                )
        return self

    def fitted(self, strategy: Strategy, spec: ParamSpec, num_clients: int) -> Strategy:
        """Return the strategy with the components that depend on the adapters and client count.

        `strategy` is already bound to the parameter layout `spec`. By default it is returned
        unchanged.
        """
        return strategy

    def starts(self, rows: Tensor, clients: IntArray, round_index: int, seed: int) -> Tensor:
        """Return the models [S, P] that clients start from; `rows` are the received models.

        Both the clients and the server call this method.
        """
        return rows


@accept_aliases
def local_optimiser(
    optimiser: Optimiser, lr: float | Rate, momentum: float, nesterov: bool, weight_decay: float
) -> Buffered:
    """Return SGD or AdamW with an optimizer state that is reset to zero in every round.

    Args:
        optimiser: The client optimizer, "sgd" or "adamw".
        lr: Learning rate, a number or a schedule.
        momentum: Momentum of SGD, in [0, 1). It must be 0 with AdamW.
        nesterov: Whether SGD uses Nesterov momentum. It must be False with AdamW.
        weight_decay: Weight decay: an L2 term with SGD, and decoupled with AdamW.
    """
    if optimiser not in get_args(Optimiser):
        raise ValueError(f"optimizer must be sgd or adamw, got {optimiser!r}")
    if optimiser == "sgd":
        return sgd(lr, "reset", momentum, nesterov, weight_decay)
    reject_unsupported_options(
        "optimizer=adamw", "AdamW has its own momentum", momentum=momentum, nesterov=nesterov
    )
    return AdamW(lr, "reset", weight_decay=weight_decay)


@dataclass(frozen=True)
class MeanOfProducts(WeightedMean):
    """Base class of aggregation rules that average the LoRA products B A, not A and B separately.

    Attributes:
        spec: Layout of the parameters, which names the adapters; set by `bind`.
    """

    spec: ParamSpec | None = field(default=None, repr=False)

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """Also `PLAIN_MEAN` and `AVERAGING_SERVER`: products are averaged, not parameters."""
        return super().breaks | {Guarantee.PLAIN_MEAN, Guarantee.AVERAGING_SERVER}

    def bind(self, spec: ParamSpec) -> Self:
        return replace(self, spec=spec)
