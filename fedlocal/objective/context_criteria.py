"""Published losses that read a client's context (`fedlocal.objective.loss_context`).

In evaluations, each of these losses is plain cross-entropy. The notation follows the papers.
"""

from abc import ABC, abstractmethod
from typing import Any, ClassVar

import torch
from torch import Tensor
from torch.nn import functional as F

from fedlocal.objective.criteria import TORCH_IGNORE_INDEX, Classes
from fedlocal.objective.loss_context import LossContext
from fedlocal.utils.checks import check_number

# Logit of a class that a softmax leaves out. Infinity would make gradients NaN.
_MASKED_LOGIT = -1e9
# Count of a class that a client lacks, which removes it from the softmax.
_ABSENT_CLASS_COUNT = 1e-8


class InContext(Classes, ABC):
    """Base class of cross-entropy losses that use the client's `LossContext` in local steps.

    The context provides the model's features, the global and the previous local model, and the
    client's label counts. Evaluations have no context, and compute plain cross-entropy.

    Attributes:
        reads_previous: Whether the loss reads the client's model from its previous round.
        trains_features: Whether the loss needs features that depend on trained parameters.
    """

    reads_previous: ClassVar[bool] = False
    trains_features: ClassVar[bool] = False

    def each(self, output: Tensor, target: Tensor) -> Tensor:
        ignored = TORCH_IGNORE_INDEX if self.ignore_index is None else self.ignore_index
        return F.cross_entropy(output, target, ignore_index=ignored, reduction="none")

    def forward(self, output: Tensor, target: Tensor, context: LossContext | None = None) -> Tensor:
        """Compute the mean over the batch, []; see `Classes.forward`."""
        if context is None:
            return super().forward(output, target)
        return self.in_context(output, target, context)

    @abstractmethod
    def in_context(self, output: Tensor, target: Tensor, context: LossContext) -> Tensor:
        """Compute the scalar training loss of a batch, using the client's context."""


class MOON(InContext):
    """Pull features toward the received global model's, and away from the previous local model's.

    Li, He, Song. Model-Contrastive Federated Learning. 2021. https://arxiv.org/abs/2103.16257

    Adds mu * -log(e^(cos(z, z_g) / t) / (e^(cos(z, z_g) / t) + e^(cos(z, z_p) / t))) to the
    cross-entropy, where z, z_g and z_p are the features of the current, the global and the previous
    model. A client that has not trained yet has the initial model as its previous one, as in the
    authors' code. Their networks end with a projection head of two layers, which this loss does not
    add: make it part of the model.

    Args:
        mu: Weight of the contrastive term.
        temperature: The temperature t, which divides the cosine similarities.
        layer: Layer that returns the features; None uses the input of the last layer.
        ignore_index: Target value that the loss ignores; None ignores no target.
        class_dim: Dimension of the classes in the output, 1 or -1; None infers it from the shapes.
    """

    reads_previous = True
    trains_features = True

    def __init__(
        self,
        mu: float = 5.0,
        temperature: float = 0.5,
        layer: str | None = None,
        ignore_index: int | None = None,
        class_dim: int | None = None,
    ) -> None:
        super().__init__(ignore_index, class_dim)
        check_number("mu", mu, "; the paper uses values from 0.1 to 10", least=0)
        check_number("temperature", temperature, above=0)
        self.mu = mu
        self.temperature = temperature
        self.layer = layer

    def settings(self) -> dict[str, Any]:
        arguments = {"mu": self.mu, "temperature": self.temperature, "layer": self.layer}
        return arguments | super().settings()

    def in_context(self, output: Tensor, target: Tensor, context: LossContext) -> Tensor:
        z, received, previous = (
            one.features(self.layer).flatten(1)
            for one in (context, context.received, context.previous)
        )
        nearer = F.cosine_similarity(z, received) - F.cosine_similarity(z, previous)
        term = -F.logsigmoid(nearer / self.temperature).mean()
        return super().forward(output, target) + self.mu * term


class FedNTD(InContext):
    """Distill the received global model's predictions for the classes other than the true class.

    Lee, Jeong, Shin, Bae, Yun. Preservation of the Global Knowledge by Not-True Distillation in
    Federated Learning. 2022. https://arxiv.org/abs/2106.03097

    Adds beta * t^2 * KL(global || local) to the cross-entropy. Each model's distribution is
    softmax(logits / t) over all classes except the true one.

    Args:
        beta: Weight of the distillation term.
        temperature: t. The authors' configuration uses 1, and the default of their class is 3.
        ignore_index: Target value that the loss ignores; None ignores no target.
        class_dim: Dimension of the classes in the output, 1 or -1; None infers it from the shapes.
    """

    def __init__(
        self,
        beta: float = 1.0,
        temperature: float = 1.0,
        ignore_index: int | None = None,
        class_dim: int | None = None,
    ) -> None:
        super().__init__(ignore_index, class_dim)
        check_number("beta", beta, least=0)
        check_number("temperature", temperature, above=0)
        self.beta = beta
        self.temperature = temperature

    def settings(self) -> dict[str, Any]:
        return {"beta": self.beta, "temperature": self.temperature} | super().settings()

    def in_context(self, output: Tensor, target: Tensor, context: LossContext) -> Tensor:
        scores, classes = self.aligned(output, target)
        received_scores, _ = self.aligned(context.received.output, target)
        class_ids = torch.arange(scores.shape[1], device=output.device)
        is_true = (classes.unsqueeze(-1) == class_ids).movedim(-1, 1)

        def compute_log_probs(logits: Tensor) -> Tensor:
            return F.log_softmax((logits / self.temperature).masked_fill(is_true, _MASKED_LOGIT), 1)

        received = compute_log_probs(received_scores)
        local = compute_log_probs(scores)
        divergences = (received.exp() * (received - local)).sum(1)
        counted = self.weight_of(classes)
        if counted is not None:
            divergences = torch.where(counted, divergences, 0.0)
        term = self.temperature**2 * self.mean(divergences, classes)
        return super().forward(output, target) + self.beta * term


class FedDecorr(InContext):
    """Penalize correlation between the features of a batch, which grows on non-IID clients.

    Shi, Liang, Zhang, Tan, Bai. Towards Understanding and Mitigating Dimensional Collapse in
    Heterogeneous Federated Learning. 2023. https://arxiv.org/abs/2210.00226

    Adds beta times a penalty to the cross-entropy: the mean squared off-diagonal entry of Z' Z,
    divided by N, where Z holds the standardized features of the batch's N examples. This follows
    the authors' code, for which their values of beta were chosen. The paper's penalty, the mean
    squared correlation, is about N times smaller. A batch of one example has no penalty.

    Args:
        beta: Weight of the penalty.
        layer: Layer that returns the features; None uses the input of the last layer.
        ignore_index: Target value that the loss ignores; None ignores no target.
        class_dim: Dimension of the classes in the output, 1 or -1; None infers it from the shapes.
    """

    trains_features = True

    def __init__(
        self,
        beta: float = 0.1,
        layer: str | None = None,
        ignore_index: int | None = None,
        class_dim: int | None = None,
    ) -> None:
        super().__init__(ignore_index, class_dim)
        check_number("beta", beta, least=0)
        self.beta = beta
        self.layer = layer

    def settings(self) -> dict[str, Any]:
        return {"beta": self.beta, "layer": self.layer} | super().settings()

    def in_context(self, output: Tensor, target: Tensor, context: LossContext) -> Tensor:
        loss = super().forward(output, target)
        features = context.features(self.layer).flatten(1)
        count, width = features.shape
        if count == 1 or width == 1:
            return loss
        z = (features - features.mean(0)) / (features.var(0) + 1e-8).sqrt()
        # Z Z' [N, N] has the norm of Z' Z, which may be large.
        squares = (z @ z.T).square().sum() - z.square().sum(0).square().sum()
        return loss + self.beta * squares / (width * (width - 1) * count)


class Calibrated(InContext):
    """Base class of cross-entropy losses that adjust logits by the client's label counts."""

    def in_context(self, output: Tensor, target: Tensor, context: LossContext) -> Tensor:
        dim = self.dim(output, target)
        logits = self.calibrated(output.movedim(dim, -1), context.label_counts)
        return super().forward(logits.movedim(-1, dim), target)

    @abstractmethod
    def calibrated(self, logits: Tensor, counts: Tensor) -> Tensor:
        """Return the adjusted logits, [..., C]; `counts` are the client's label counts, [C]."""


class FedLC(Calibrated):
    """Lower the logits of classes of which the client has few examples.

    Zhang, Li, Li, Xu, Wu, Ding, Wu. Federated Learning with Label Distribution Skew via Logits
    Calibration. 2022. https://arxiv.org/abs/2209.00189

    The loss is the cross-entropy of o_c - tau n_c^(-1/4), where o_c is the logit of class c and n_c
    the client's number of its examples. Classes that the client lacks are excluded from the
    softmax. The softmax's denominator includes the true class, as in public code; the paper's
    denominator omits it (from memory).

    Args:
        tau: Strength of the calibration.
        logit_adjustment: Use o_c + tau log(n_c / n) instead, by Menon, Jayasumana, Rawat, Jain,
            Veit, Kumar. Long-tail Learning via Logit Adjustment. 2021.
            https://arxiv.org/abs/2007.07314
        ignore_index: Target value that the loss ignores; None ignores no target.
        class_dim: Dimension of the classes in the output, 1 or -1; None infers it from the shapes.
    """

    def __init__(
        self,
        tau: float = 1.0,
        logit_adjustment: bool = False,
        ignore_index: int | None = None,
        class_dim: int | None = None,
    ) -> None:
        super().__init__(ignore_index, class_dim)
        check_number("tau", tau, least=0)
        self.tau = tau
        self.logit_adjustment = logit_adjustment

    def settings(self) -> dict[str, Any]:
        arguments = {"tau": self.tau, "logit_adjustment": self.logit_adjustment}
        return arguments | super().settings()

    def calibrated(self, logits: Tensor, counts: Tensor) -> Tensor:
        clamped = counts.clamp(min=_ABSENT_CLASS_COUNT)
        if self.logit_adjustment:
            return logits + self.tau * (clamped / counts.sum()).log()
        return logits - self.tau * clamped.pow(-0.25)


class FedRS(Calibrated):
    """Scale the logits of classes that the client lacks, so that it does not unlearn them.

    Li, Zhan. FedRS: Federated Learning with Restricted Softmax for Label Distribution Non-IID Data.
    2021. https://doi.org/10.1145/3447548.3467254

    This loss follows the paper. The authors' code instead scales the logit of every class c by
    alpha + (1 - alpha) n_c / max(n), for the client's label counts n, and has no bias in the last
    layer.

    Args:
        alpha: Factor for the logits of the missing classes; 1 gives plain cross-entropy.
        ignore_index: Target value that the loss ignores; None ignores no target.
        class_dim: Dimension of the classes in the output, 1 or -1; None infers it from the shapes.
    """

    def __init__(
        self,
        alpha: float = 0.5,
        ignore_index: int | None = None,
        class_dim: int | None = None,
    ) -> None:
        super().__init__(ignore_index, class_dim)
        check_number("alpha", alpha, "; the paper uses values from 0.5 to 0.9", least=0)
        self.alpha = alpha

    def settings(self) -> dict[str, Any]:
        return {"alpha": self.alpha} | super().settings()

    def calibrated(self, logits: Tensor, counts: Tensor) -> Tensor:
        return torch.where(counts > 0, logits, self.alpha * logits)
