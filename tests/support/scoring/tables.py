"""A model and a loss for commands on a table, with or without a final sigmoid or softmax."""

from torch import nn
from torch.nn import functional as F

LAYERS = {
    "logit": nn.Identity,
    "sigmoid": nn.Sigmoid,
    "softmax": lambda: nn.Softmax(1),
    "log_softmax": lambda: nn.LogSoftmax(1),
}


def build_model(input_shape, num_outputs, last):
    linear = nn.Linear(input_shape[0], num_outputs if "softmax" in last else 1)
    return nn.Sequential(linear, LAYERS[last]())


def compute_risk(output, last):
    """Return the probability of the last class."""
    return {"logit": output.sigmoid(), "log_softmax": output.exp()}.get(last, output)[:, -1]


def compute_loss(output, target, last):
    labels = target.to(output)
    return F.binary_cross_entropy(compute_risk(output, last), labels, weight=1 + labels)


def compute_distance(output, target):
    return (output[:, 0] - target).square().mean()


def list_overrides(last):
    model = f"model=own model._target_={__name__}.build_model +model.last={last}"
    return f"{model} loss=own loss._target_={__name__}.compute_loss +loss.last={last}".split()
