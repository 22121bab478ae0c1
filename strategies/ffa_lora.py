"""FFA-LoRA: federated LoRA fine-tuning that freezes A and trains and averages only B.

LoRA replaces a weight W by W + s B A. In general, the mean of the clients' B times the mean of
their A is not the mean of the products B A. The two are equal if A is frozen at its random initial
value, so the server's weight is then exactly the mean of the clients' weights. A is never sent.

    Sun, Li, Li, Ding. Improving LoRA in Privacy-preserving Federated Learning. 2024.
    https://arxiv.org/abs/2403.12313

Paper symbol -> name here: A_0 -> lora_A of peft, B -> lora_B, alpha / r -> `Adapter.scale`.

Differences from the paper:

- A keeps the value that the model was initialized with. By default peft draws A from a uniform
  distribution, not from a normal distribution.
- Other trainable parameters, such as a head, are averaged.
- The paper's differential-privacy noise is a separate setting, `privacy=example`.
"""

from dataclasses import dataclass

from torch import nn

from fedlocal.slots import Period, Rate
from fedlocal.slots.adapters import Adapters, Optimiser, local_optimiser
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.spelling import accept_aliases
from fedlocal.vectors.lora import Adapter


@dataclass(frozen=True)
class FrozenA(Adapters):
    """LoRA adapters in which every factor A stays frozen at its initial value."""

    def prepare(self, model: nn.Module) -> tuple[Adapter, ...]:
        adapters = super().prepare(model)
        for adapter in adapters:
            model.get_parameter(adapter.a).requires_grad_(False)
        return adapters

    def shared(self, adapter: Adapter) -> tuple[str, ...]:
        return (adapter.b,)


@accept_aliases
def ffa_lora(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    optimiser: Optimiser = "sgd",
    epochs: float | None = None,
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Build FFA-LoRA: federated LoRA that freezes each adapter's A and averages only its B.

    The model must have LoRA adapters.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        optimiser: The clients' optimizer, `"sgd"` or `"adamw"`. Its state is reset in every round.
        epochs: Number of local epochs per round, which overrides `period`. None uses `period`.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        momentum: Momentum of the clients' SGD. Must be 0 with AdamW.
        nesterov: Whether the clients' SGD uses Nesterov momentum. Must be False with AdamW.
        weight_decay: Weight decay of the clients' optimizer.
    """
    return Strategy(
        inner=local_optimiser(optimiser, lr, momentum, nesterov, weight_decay),
        period=period_of(period, epochs),
        mixing=WeightedMean(weights),
        adapters=FrozenA(),
    )
