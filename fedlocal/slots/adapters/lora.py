"""Components that the LoRA strategies share: optimizers, aggregation and compressors.

The compressors and the optimizer wrapper serve strategies that merge the adapters into the base
weights W. Only the factors and the other trained parameters are sent and updated locally.
"""

from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import pairwise
from typing import TYPE_CHECKING, Literal, NamedTuple, Self, get_args

import numpy as np
import torch
from torch import Tensor

from fedlocal.slots.capabilities import ForwardsUpdates
from fedlocal.slots.component import Guarantee, Round
from fedlocal.slots.compress.base import Compressor, Field, OptionalField
from fedlocal.slots.inner.adamw import AdamW
from fedlocal.slots.inner.base import Buffered, Rate
from fedlocal.slots.inner.sgd import reject_unsupported_options, sgd
from fedlocal.slots.inner.wrappers import OptimizerWrapper
from fedlocal.slots.mixing.base import WeightedMean
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.spelling import accept_aliases
from fedlocal.vectors.trees import ParamSpec, Tree

if TYPE_CHECKING:
    pass


Optimiser = Literal["sgd", "adamw"]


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


class AdapterFactors(NamedTuple):
    """A message that holds the LoRA factors A and B instead of a change of the whole model.

    Attributes:
        parts: Flat slices of the factors, each with a flag that says whether it is sent. A slice
            has a range of rows of every A and the same columns of every B. An upload has one slice
            per interval between the clients' ranks, and omits all-zero slices. A broadcast has one
            slice per client, and omits the clients that did not take part in the round.
        rest: Change of the trained parameters that are not LoRA factors.
    """

    parts: tuple[OptionalField, ...]
    rest: Tree


@dataclass(frozen=True)
class FactorLink(Compressor):
    """Base class of compressors that send `AdapterFactors` instead of base weights.

    Attributes:
        spec: Layout of the parameters, which names the adapters.
        ranks: LoRA rank of each of the K clients.
    """

    spec: ParamSpec = field(repr=False)
    ranks: tuple[int, ...] = field(repr=False)

    @property
    def lossless(self) -> bool:
        """True: all parameters that clients train are sent exactly."""
        return True

    @cached_property
    def _rest(self) -> IntArray:
        """Flat indices of the parameters that are neither LoRA factors nor their base weights."""
        adapted = {name for one in self.spec.adapters for name in (one.a, one.b, one.base)}
        other_names = [name for name in self.spec.names if name not in adapted]
        return _locate_parameters(self.spec, other_names)

    def _build_layout(self, parts: list[IntArray]) -> AdapterFactors:
        """Return the message layout with one optional field per index array in `parts`."""
        fields = (OptionalField(Field(1, bits=1), Field(len(part))) for part in parts)
        return AdapterFactors(tuple(fields), Field(len(self._rest)))


@dataclass(frozen=True)
class OwnFactors(FactorLink):
    """An uplink compressor that sends only the LoRA factors that the client has trained.

    Clients may have different ranks. The update of the factors is cut along the rank axis at each
    of these ranks, and all-zero slices, such as those beyond the sender's rank, are not sent.
    """

    @cached_property
    def _parts(self) -> list[IntArray]:
        """Flat indices of the factors between each pair of consecutive client ranks."""
        ranges = pairwise(sorted({0, *self.ranks}))
        return [_find_lora_rank_indices(self.spec, *ends) for ends in ranges]

    @property
    def has_unused_ranks(self) -> bool:
        """Whether some client's rank is below that of the model."""
        return len(_find_lora_rank_indices(self.spec, min(self.ranks), self.spec.size)) > 0

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[AdapterFactors, Tree]:
        parts = (_gather_values(v, part) for part in self._parts)
        sent = (OptionalField((part != 0).any()[None].to(torch.uint8), part) for part in parts)
        return AdapterFactors(tuple(sent), _gather_values(v, self._rest)), state

    def decode(self, message: AdapterFactors, noise: Tensor, size: int) -> Tensor:
        values = torch.cat([*(part.body for part in message.parts), message.rest])
        indices = np.concatenate([*self._parts, self._rest])
        return _scatter_values(values.new_zeros(size), indices, values)

    def layout(self, size: int) -> AdapterFactors:
        return self._build_layout(self._parts)


@dataclass(frozen=True)
class Stacks(FactorLink, ForwardsUpdates):
    """FLoRA's downlink compressor, which broadcasts the LoRA factors of all of a round's clients.

    Each client's B is scaled by its aggregation weight. The receiver stacks the factors and
    multiplies them to get the change of the base weights. The factors cannot be recovered from that
    change, so `encode` leaves them empty and `insert_updates` fills them in from the uploads.
    """

    @cached_property
    def _parts(self) -> list[IntArray]:
        """Flat indices of the factors that each client trains."""
        by_rank = {rank: _find_lora_rank_indices(self.spec, 0, rank) for rank in set(self.ranks)}
        return [by_rank[rank] for rank in self.ranks]

    @property
    def is_smaller_than_model(self) -> bool:
        """True if all clients' factors together have fewer values than the full vector."""
        return sum(map(len, self._parts)) + len(self._rest) < self.spec.size

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[AdapterFactors, Tree]:
        absent = v.new_zeros(1, dtype=torch.uint8)
        parts = (OptionalField(absent, v.new_zeros(len(part))) for part in self._parts)
        return AdapterFactors(tuple(parts), _gather_values(v, self._rest)), state

    def insert_updates(
        self, message: AdapterFactors, received: Tensor, clients: Tensor, info: Round
    ) -> AdapterFactors:
        """Return the message [1, ...] with the factors of the cohort; see `Mixing.mix`."""
        parts = list(message.parts)
        b_indices = _locate_parameters(self.spec, [a.b for a in self.spec.adapters])
        rows = zip(clients.tolist(), info.read, received, info.scale * info.weights, strict=True)
        for client, start, change, weight in rows:
            model = start + change
            model = _scatter_values(model, b_indices, weight * _gather_values(model, b_indices))
            body = _gather_values(model, self._parts[client])
            parts[client] = OptionalField(torch.ones_like(parts[client].flag), body[None])
        return message._replace(parts=tuple(parts))

    def decode(self, message: AdapterFactors, noise: Tensor, size: int) -> Tensor:
        change = _scatter_values(message.rest.new_zeros(size), self._rest, message.rest)
        layers = self.spec.named(change)
        pairs = zip(message.parts, self.ranks, strict=True)
        client_factors = [self._unpack_factors(part.body, rank) for part, rank in pairs]
        for adapter, *factors in zip(self.spec.adapters, *client_factors, strict=True):
            a_factors, b_factors = zip(*factors, strict=True)
            layers[adapter.base].copy_(
                adapter.change(torch.cat(a_factors), torch.cat(b_factors, 1))
            )
        return change

    def layout(self, size: int) -> AdapterFactors:
        return self._build_layout(self._parts)

    def _unpack_factors(self, part: Tensor, rank: int) -> list[tuple[Tensor, Tensor]]:
        """Unpack one client's flat `part` into the LoRA factors (A, B) of each adapter.

        The values are in the order of `_find_lora_rank_indices`.
        """
        shapes = dict(zip(self.spec.names, self.spec.shapes, strict=True))
        factors = []
        for adapter in self.spec.adapters:
            max_rank, inputs = shapes[adapter.a]
            outputs, _ = shapes[adapter.b]
            r = min(rank, max_rank)
            a, b, part = part.tensor_split([r * inputs, r * (inputs + outputs)])
            factors.append((a.view(r, inputs), b.view(outputs, r)))
        return factors


@dataclass(frozen=True)
class AdapterOnlyOptimizer(OptimizerWrapper):
    """A client optimizer wrapper that skips the base weights under LoRA adapters.

    Only the server changes these weights, so they get no optimizer state and no weight decay.
    """

    spec: ParamSpec | None = field(default=None, repr=False)

    def bind(self, spec: ParamSpec) -> Self:
        shapes = {n: s for n, s in zip(spec.names, spec.shapes, strict=True) if n not in spec.held}
        trained_spec = replace(
            spec, names=tuple(shapes), shapes=tuple(shapes.values()), adapters=()
        )
        return replace(self, inner=self.inner.bind(trained_spec), spec=spec)

    def init(self, x: Tensor) -> Tree:
        # The optimizer of the shared parameters also initializes the state of personal ones.
        is_shared = self.spec is not None and len(x) == self.spec.size
        return self.inner.init(self._select_trained(x) if is_shared else x)

    def step(self, x: Tensor, direction: Tensor, state: Tree, lr: Tensor) -> tuple[Tensor, Tree]:
        stepped, state = self.inner.step(
            self._select_trained(x), self._select_trained(direction), state, lr
        )
        layers = self._split_layers(x)
        sizes = [len(layer) for layer, frozen in layers if not frozen]
        updated = iter(stepped.split_with_sizes(sizes))
        return torch.cat([layer if frozen else next(updated) for layer, frozen in layers]), state

    def _select_trained(self, v: Tensor) -> Tensor:
        """Return the entries of v [P] that the client optimizer updates."""
        # Use slices, because indices would have to be copied to a GPU in every step.
        return torch.cat([layer for layer, frozen in self._split_layers(v) if not frozen])

    def _split_layers(self, v: Tensor) -> list[tuple[Tensor, bool]]:
        """Split v [P] into pairs (flat layer, whether only the server updates that layer)."""
        assert self.spec is not None
        parts = zip(self.spec.names, v.split_with_sizes(self.spec.sizes), strict=True)
        return [(part, name in self.spec.held) for name, part in parts]


def _find_lora_rank_indices(spec: ParamSpec, start_rank: int, end_rank: int) -> IntArray:
    """Return the indices, in the flat parameter vector, of a range of ranks of all LoRA adapters.

    For each adapter in turn, these are the entries of the rows of A, then of the columns of B,
    from `start_rank` up to but excluding `end_rank`.
    """
    shapes = dict(zip(spec.names, spec.shapes, strict=True))
    indices = list[IntArray]()
    for adapter in spec.adapters:
        a = _locate_parameters(spec, [adapter.a]).reshape(shapes[adapter.a])
        b = _locate_parameters(spec, [adapter.b]).reshape(shapes[adapter.b])
        indices += [a[start_rank:end_rank].ravel(), b[:, start_rank:end_rank].ravel()]
    return np.concatenate(indices)


def _locate_parameters(spec: ParamSpec, names: list[str]) -> IntArray:
    """Return the indices of the named parameters in the flat vector, in ascending order."""
    ends = zip(spec.names, spec.sizes, np.cumsum(spec.sizes), strict=True)
    ranges = [np.arange(end - size, end) for name, size, end in ends if name in names]
    return np.concatenate([np.arange(0), *ranges])


def _gather_values(v: Tensor, coordinates: IntArray) -> Tensor:
    """Return the entries of v at the indices `coordinates`."""
    return v.gather(0, torch.as_tensor(coordinates, device=v.device))


def _scatter_values(v: Tensor, coordinates: IntArray, values: Tensor) -> Tensor:
    """Return a copy of v with `values` written to the indices `coordinates`."""
    return v.scatter(0, torch.as_tensor(coordinates, device=v.device), values)
