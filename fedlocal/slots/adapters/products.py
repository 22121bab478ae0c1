"""The base class of aggregation rules that average the adapters' products, not their factors."""

from dataclasses import dataclass, field, replace
from typing import Self

from fedlocal.slots.guarantees import Guarantee
from fedlocal.slots.mixing.base import WeightedMean
from fedlocal.vectors.trees import ParamSpec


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
