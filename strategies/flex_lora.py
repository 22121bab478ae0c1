"""FlexLoRA: federated LoRA that averages the products B A and refactors the mean by SVD.

LoRA replaces a weight W by W + s B A. The mean of the clients' products B A has a higher rank than
a single adapter. The singular value decomposition U S V^T of that mean gives its best approximation
of rank r: the new B is the first r columns of U S, and the new A is the first r rows of V^T.

    Bai, Chen, Qian, Yao, Li. Federated Fine-tuning of Large Language Models under Heterogeneous
    Tasks and Client Resources. 2024. https://arxiv.org/abs/2402.11505

Paper symbol -> name here: W_g -> the mean product, r -> the rank of the model's adapters.

Differences from the paper:

- All clients have the same rank r. Use `flora` for clients with different ranks.
- The evaluated model is the rank-r model that the clients receive.
- Other trainable parameters, such as a head, are averaged.
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from fedlocal.slots import Period, Rate, Round
from fedlocal.slots.adapters import Adapters, Optimiser, local_optimiser
from fedlocal.slots.adapters.lora import MeanOfProducts
from fedlocal.slots.compress import has_error_feedback
from fedlocal.slots.compress.stable_rate import HasInstabilities, Instability, adds_large_noise
from fedlocal.slots.mixing import Weights
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.spelling import accept_aliases
from fedlocal.vectors.trees import Tree, weighted_mean


@dataclass(frozen=True)
class BestFactors(MeanOfProducts, HasInstabilities):
    """FlexLoRA's aggregation rule, which averages the clients' LoRA products B A.

    The new global factors A and B are the truncated SVD of the weighted mean, which is its best
    approximation at the adapters' rank.
    """

    def list_instabilities(self) -> list[Instability]:
        cause = "its server refactors the adapters in every round, which amplifies broadcast errors"
        remedy = "use downlink=fp8, or strategy=ffa_lora"
        return [
            Instability("downlink", lambda link, _: has_error_feedback(link), cause, remedy),
            Instability("downlink", adds_large_noise, cause, remedy),
        ]

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        assert self.spec is not None
        move = weighted_mean(received, info.weights)
        models = info.read + received
        weights = info.scale * info.weights
        if info.scale != 1:
            # `info.scale` must scale the update of the product B A, not of its factors.
            models = torch.cat([models, anchor])
            weights = torch.cat([weights, weights.new_full((1,), 1 - info.scale)])
        named_update = self.spec.named(move)
        global_params = self.spec.named(anchor[0])
        client_params = self.spec.named(models)
        for _, a, b, *_ in self.spec.adapters:
            factors = _fit_low_rank_factors(
                client_params[a], weights[:, None, None] * client_params[b]
            )
            for name, factor in zip((a, b), factors, strict=True):
                named_update[name].copy_((factor - global_params[name]) / info.scale)
        return move[None], state


def _fit_low_rank_factors(a: Tensor, b: Tensor) -> tuple[Tensor, Tensor]:
    """Compute the best rank-r approximation B A of the sum of S products b @ a, by SVD.

    S is the number of clients. After two QR decompositions, the SVD runs on a matrix of at most
    S * r rows, however wide the layer is.

    Args:
        a: The clients' LoRA factors A, [S, r, inputs].
        b: The clients' LoRA factors B times their aggregation weights, [S, outputs, r].

    Returns:
        The factor A [r, inputs] and the factor B [outputs, r].
    """
    rank = a.shape[1]
    q_b, r_b = torch.linalg.qr(torch.cat(b.unbind(), 1))
    q_a, r_a = torch.linalg.qr(a.flatten(0, 1).T)
    core = r_b @ r_a.T
    if not core.isfinite().all():
        # Propagate NaN, so that the run's divergence check reports it.
        return a[0] * torch.nan, b[0] * torch.nan
    u, values, v = torch.linalg.svd(core, full_matrices=False)
    new_a = v[:rank] @ q_a.T
    new_b = q_b @ u[:, :rank] * values[:rank]
    # Each pair of singular vectors may have either sign.
    signs = new_a.gather(1, new_a.abs().argmax(1, keepdim=True)).sign()
    # A layer may be narrower than the rank.
    padding = rank - len(new_a)
    pad = torch.nn.functional.pad
    return pad(signs * new_a, (0, 0, 0, padding)), pad(new_b * signs.T, (0, padding))


@accept_aliases
def flex_lora(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    optimiser: Optimiser = "sgd",
    epochs: float | None = None,
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Build FlexLoRA: federated LoRA that refactors the mean of the products B A by SVD.

    The model must have LoRA adapters. All clients use the rank of these adapters.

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
        mixing=BestFactors(weights),
        adapters=Adapters(),
    )
