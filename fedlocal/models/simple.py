"""Models of flat inputs: logistic regression, least squares and fully connected networks."""

import math
from collections.abc import Sequence
from itertools import pairwise

from torch import Tensor, nn

from fedlocal.models.shapes import check_choice


class FlatLinear(nn.Module):
    """A linear map of the flattened input.

    Its parameters start at zero if `zeros` is true, and else as in `nn.Linear`.
    """

    def __init__(
        self, num_inputs: int, num_outputs: int, bias: bool, *, zeros: bool = True
    ) -> None:
        super().__init__()
        self.linear = nn.Linear(num_inputs, num_outputs, bias=bias)
        if zeros:
            for parameter in self.parameters():
                nn.init.zeros_(parameter)

    def forward(self, x: Tensor) -> Tensor:
        """Map [batch, ...] -> [batch, num_outputs]."""
        return self.linear(x.flatten(1))


def logistic(
    input_shape: Sequence[int],
    num_outputs: int,
    bias: bool = True,
    *,
    init: str = "zeros",
) -> nn.Module:
    """Return logistic regression: softmax, or one logit if there are two classes.

    With a run's `l2` > 0 the loss is l2-strongly convex, as in most local SGD theory, for example
    Stich. Local SGD Converges Fast and Communicates Little. 2019.
    https://arxiv.org/abs/1805.09767 (w8a, l2 = 1/n).

    Args:
        input_shape: Shape of one example; it is flattened.
        num_outputs: Number of classes.
        bias: Whether each logit has an intercept.
        init: Initial parameters: "zeros", or "random" for those of `torch.nn.Linear`, which are
            uniform within 1 / sqrt(number of inputs) of zero.

    Raises:
        ValueError: Another `init`.
    """
    check_choice("logistic", "init", init, ("zeros", "random"))
    # With two softmax columns one direction would have no curvature.
    columns = 1 if num_outputs == 2 else num_outputs
    return FlatLinear(math.prod(input_shape), columns, bias, zeros=init == "zeros")


def linear(input_shape: Sequence[int], num_outputs: int, bias: bool = True) -> nn.Module:
    """Return a linear map for least squares; with `squared_error` the loss is quadratic.

    Args:
        input_shape: Shape of one example; it is flattened.
        num_outputs: Width of the target.
        bias: Whether each output has an intercept.
    """
    return FlatLinear(math.prod(input_shape), num_outputs, bias)


def mlp(
    input_shape: Sequence[int],
    num_outputs: int,
    hidden: Sequence[int] = (128,),
    batch_norm: bool = False,
) -> nn.Module:
    """Return a multilayer perceptron with ReLU on the flattened input.

    `hidden=[200, 200]` is the "2NN" of McMahan et al. 2017. https://arxiv.org/abs/1602.05629

    Args:
        input_shape: Shape of one example.
        num_outputs: Number of outputs.
        hidden: Widths of the hidden layers; [] leaves a linear map.
        batch_norm: Whether each hidden layer has batch normalization before its ReLU.

    Raises:
        ValueError: A width below 1.

    >>> import torch
    >>> mlp((64,), 10)(torch.zeros(5, 64)).shape
    torch.Size([5, 10])
    """
    if any(width < 1 for width in hidden):
        raise ValueError(f"model mlp: hidden widths must be at least 1, got {list(hidden)}")
    widths = [math.prod(input_shape), *hidden]
    layers: list[nn.Module] = [nn.Flatten()]
    for in_features, out_features in pairwise(widths):
        norm_layers = [nn.BatchNorm1d(out_features)] if batch_norm else []
        layers += [nn.Linear(in_features, out_features), *norm_layers, nn.ReLU()]
    return nn.Sequential(*layers, nn.Linear(widths[-1], num_outputs))
