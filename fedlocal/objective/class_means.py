"""Class prototypes: the mean features of each class as a model's only shared parameters.

The model gets a parameter `class_means`, [C, D + 1], that its `forward` does not read. A row holds
the mean features [D] of a class, and a flag for whether any client has the class. All other
parameters are personal. During the local steps, a client accumulates in this parameter the sum and
the count of its features for each class. These sums are the negative gradient of a loss term whose
value is 0, and each step subtracts that gradient unscaled (`rounds/client/local_step.py`). The
server divides the sums by the counts.
"""

from collections.abc import Callable

import torch
from torch import Tensor, nn

from fedlocal.objective.loss_context import (
    ForwardPass,
    LossContext,
    infer_num_classes,
    record_layers,
    takes_context,
)
from fedlocal.objective.network.model import copy_model_sharing_frozen
from fedlocal.slots.mixing import ClassMeans

CLASS_MEANS_NAME = "class_means"
# Scale of the sums, so large that the old means to which they are added are lost in rounding.
_CLASS_SUM_SCALE = 2.0**10


def remove_class_means(model: nn.Module) -> nn.Module:
    """Remove the parameter `class_means` from a model in place, and return the model.

    That parameter holds the class prototypes (the mean features of each class). fedlocal adds it to
    the user's model for strategies that exchange prototypes.
    """
    delattr(model, CLASS_MEANS_NAME)
    return model


class NearClassMeans:
    """Wraps a loss to add a penalty that pulls each example's features to its class prototype.

    A prototype is the mean feature vector of a class, as received from the server. The penalty is
    the weighted mean squared difference. Through its gradient, this loss also collects the client's
    feature sums for the next prototypes.
    """

    def __init__(self, loss: Callable[..., Tensor], options: ClassMeans) -> None:
        """Wrap a loss, which may take a context itself; `options` configure the distance term."""
        self.loss = loss
        self.options = options
        self._in_context = takes_context(loss)
        self.reads_previous = self._in_context and getattr(loss, "reads_previous", True)

    def __call__(self, output: Tensor, target: Tensor, context: LossContext | None) -> Tensor:
        """Compute the loss of a local step, []."""
        assert context is not None
        context_args = (context,) if self._in_context else ()
        features = context.features(self.options.layer).flatten(1)
        means = context.received.parameters[CLASS_MEANS_NAME]
        classes = torch.arange(len(means), device=target.device)
        one_hot = (target.unsqueeze(1) == classes).to(features.dtype)
        prototypes = one_hot @ means
        # A class that has no prototype yet adds no distance.
        distance = prototypes[:, -1] * (features - prototypes[:, :-1]).square().mean(1)
        summands = torch.cat([features.detach(), torch.ones_like(features[:, :1])], 1)
        accumulator = context.parameters[CLASS_MEANS_NAME]
        collected = (
            (accumulator.detach() - accumulator) * (_CLASS_SUM_SCALE * one_hot.T @ summands)
        ).sum()
        loss = self.loss(output, target, *context_args)
        return loss + self.options.weight * distance.mean() + collected


def add_class_means(
    model: nn.Module, loss: Callable[..., Tensor], options: ClassMeans, inputs: Tensor, y: Tensor
) -> NearClassMeans:
    """Add a parameter `class_means` to a model, for the mean features (prototype) of each class.

    The model is modified in place. It runs on the sample `inputs` [b, ...], whose targets are `y`
    [b], to find the numbers of features and classes.

    Returns:
        The loss plus a penalty on the distance between features and their class's prototype.

    Raises:
        ValueError: The targets are not one class for each example.
    """
    if y.dim() != 1 or y.is_floating_point():
        raise ValueError(
            "clients exchange mean features of each class (prototypes), but the targets are not"
            f" one class for each example: {y.dtype} {list(y.shape)}; use another strategy, such"
            " as local_only"
        )
    model_copy = copy_model_sharing_frozen(model).eval()
    with torch.no_grad(), record_layers(model_copy) as layers:
        output = model_copy(inputs.clone())
        features = ForwardPass(output, layers).features(options.layer).flatten(1)
    shape = infer_num_classes(output, y, 2), features.shape[1] + 1
    model.register_parameter(CLASS_MEANS_NAME, nn.Parameter(features.new_zeros(shape)))
    return NearClassMeans(loss, options)
