"""FLoRA: federated LoRA that stacks the clients' adapters and merges them into the base model.

The server concatenates the weighted B_k horizontally and the A_k vertically. The product of the two
stacks is exactly the weighted mean of the products B_k A_k, whatever rank each client has. The
server broadcasts the stacks. Each client adds their product, times the LoRA scale s, to the base
weight W, and starts the next round with new adapters: a random A, and B = 0.

    Wang, Shen, He, Sun, Wang, Lyu, Li. FLoRA: Federated Fine-Tuning Large Language Models with
    Heterogeneous Low-Rank Adaptations. 2024. https://arxiv.org/abs/2409.05976

Paper symbol -> name here: p_k -> `Round.weights`, r_k -> ranks, W -> the base layer's weight.

Differences from the paper:

- Clients of every rank use the scale s of the model's adapters.
- A client that missed a broadcast receives the full weights of the adapted layers. All clients
  receive the full weights if the stacks of all K clients would be larger than these weights.
- Other trainable parameters, such as a head, are averaged.
- Each client that is held in memory has its own copy of W.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Self

import torch
from torch import Tensor, nn

from fedlocal.slots import Guarantee, Period, Rate, Round
from fedlocal.slots.adapters import Adapters, Optimiser, local_optimiser
from fedlocal.slots.adapters.lora import AdapterOnlyOptimizer, MeanOfProducts, OwnFactors, Stacks
from fedlocal.slots.correction import NoCorrection
from fedlocal.slots.mixing import Weights
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.checks import check_integer
from fedlocal.utils.spelling import accept_aliases
from fedlocal.vectors.lora import Adapter, find_tied_parameter_names
from fedlocal.vectors.rng import Purpose, create_generator
from fedlocal.vectors.trees import ParamSpec, Tree, weighted_mean


@dataclass(frozen=True)
class NewAdapters(Adapters):
    """LoRA adapters that are reinitialized in every round.

    The rows of A beyond a client's rank start at 0, and therefore stay 0.

    Attributes:
        ranks: LoRA ranks, assigned to the clients cyclically; empty uses the model's largest rank.
        spec: Layout of the parameters; set by `bind`.
    """

    ranks: tuple[int, ...] = ()
    spec: ParamSpec | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        """Raise ValueError unless ranks are whole numbers >= 1."""
        for rank in self.ranks:
            check_integer("each of ranks", rank, 1)

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Require synchronous rounds and no compression: FLoRA sets its own compressors."""
        links = {Guarantee.LOSSLESS_UPLINK, Guarantee.LOSSLESS_DOWNLINK}
        return frozenset({Guarantee.BARRIER, *links})

    def prepare(self, model: nn.Module) -> tuple[Adapter, ...]:
        adapters = super().prepare(model)
        tied = find_tied_parameter_names(model)
        for adapter in adapters:
            if adapter.base in tied or (base := model.get_parameter(adapter.base)).requires_grad:
                raise ValueError(
                    f"flora merges into {adapter.base}, which is trained or tied to another layer;"
                    " freeze it, or give this layer no adapter"
                )
            if model.get_parameter(adapter.b).any():
                raise ValueError(
                    f"flora starts adapters at B = 0, and {adapter.b} is not zero; call"
                    " merge_and_unload() and give the model new adapters"
                )
            base.requires_grad_()
        return tuple(adapter._replace(merged=True) for adapter in adapters)

    def shared(self, adapter: Adapter) -> tuple[str, ...]:
        return adapter.a, adapter.b, adapter.base

    def bind(self, spec: ParamSpec) -> Self:
        super().bind(spec)
        max_rank = max(spec.shapes[spec.names.index(adapter.a)][0] for adapter in spec.adapters)
        if max(self.ranks, default=0) > max_rank:
            raise ValueError(
                f"ranks={list(self.ranks)} exceed the model's adapters of rank {max_rank}; give the"
                f" model the largest rank, as model.lora.r={max(self.ranks)}"
            )
        return replace(self, ranks=self.ranks or (max_rank,), spec=spec)

    def fitted(self, strategy: Strategy, spec: ParamSpec, num_clients: int) -> Strategy:
        if strategy.companion is not None or strategy.correction != NoCorrection():
            raise ValueError(
                "flora keeps base layers in its vector, which a personalized model or a correction"
                " would mistake for trained parameters; leave that component out, or use flex_lora"
            )
        ranks = tuple(map(self._get_client_rank, range(num_clients)))
        stacks = Stacks(spec, ranks)
        return replace(
            strategy,
            inner=AdapterOnlyOptimizer(strategy.inner).bind(spec),
            uplink=OwnFactors(spec, ranks),
            downlink=stacks if stacks.is_smaller_than_model else strategy.downlink,
        )

    def starts(self, rows: Tensor, clients: IntArray, round_index: int, seed: int) -> Tensor:
        assert self.spec is not None
        rows = rows.clone()
        for row, client in zip(rows, clients.tolist(), strict=True):
            rng = create_generator(seed, Purpose.MODEL, client, round_index)
            named = self.spec.named(row)
            for a in (named[adapter.a] for adapter in self.spec.adapters):
                # Use peft's initialization of A.
                drawn = rng.uniform(-1, 1, a.shape) / a.shape[1] ** 0.5
                drawn[self._get_client_rank(client) :] = 0
                a.copy_(torch.from_numpy(drawn))
        return rows

    def _get_client_rank(self, client: int) -> int:
        """Return the client's LoRA rank; `ranks` is assigned to the clients cyclically."""
        return self.ranks[client % len(self.ranks)]


@dataclass(frozen=True)
class MergedProducts(MeanOfProducts):
    """An aggregation rule that merges the clients' LoRA adapters into the base weights.

    The weighted mean of the products B_k A_k, times the LoRA scale, is added to the base weight W.
    The factors of the global model do not change, so its B stays 0.
    """

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        assert self.spec is not None
        move = weighted_mean(received, info.weights)
        named_update = self.spec.named(move)
        client_starts = self.spec.named(info.read)
        client_updates = self.spec.named(received)
        for adapter in self.spec.adapters:
            a, b = (client_starts[name] + client_updates[name] for name in (adapter.a, adapter.b))
            stacked_a = a.flatten(0, 1)
            stacked_b = torch.cat((info.weights[:, None, None] * b).unbind(), 1)
            named_update[adapter.base].copy_(adapter.change(stacked_a, stacked_b))
            named_update[adapter.a].zero_()
            named_update[adapter.b].zero_()
        return move[None], state


@accept_aliases
def flora(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    ranks: Sequence[int] | None = None,
    optimiser: Optimiser = "sgd",
    epochs: float | None = None,
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Build FLoRA: federated LoRA that merges the clients' stacked adapters into the base model.

    The model must have LoRA adapters. Clients start every round with new adapters, and may have
    different ranks.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        ranks: LoRA ranks, assigned to the clients cyclically. No rank may exceed the rank of the
            model's adapters. None gives every client the rank of the model's adapters.
        optimiser: The clients' optimizer, `"sgd"` or `"adamw"`. Its state is reset in every round.
        epochs: Number of local epochs per round, which overrides `period`. None uses `period`.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        momentum: Momentum of the clients' SGD. Must be 0 with AdamW.
        nesterov: Whether the clients' SGD uses Nesterov momentum. Must be False with AdamW.
        weight_decay: Weight decay of the clients' optimizer.
    """
    if ranks is not None and (not isinstance(ranks, Sequence) or not ranks):
        raise ValueError(f"ranks must be a list or None, got {ranks!r}; for example [2,4,8]")
    return Strategy(
        inner=local_optimiser(optimiser, lr, momentum, nesterov, weight_decay),
        period=period_of(period, epochs),
        mixing=MergedProducts(weights),
        adapters=NewAdapters(tuple(ranks or ())),
    )
