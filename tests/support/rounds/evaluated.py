"""Outputs and targets as metrics take them."""

import torch

from fedlocal.objective.accuracy import rule_of
from fedlocal.objective.losses import cross_entropy
from fedlocal.objective.metrics import Evaluated


def evaluated(outputs, targets, loss=cross_entropy) -> Evaluated:
    outputs, targets = torch.as_tensor(outputs), torch.as_tensor(targets)
    return Evaluated(outputs, targets, rule_of(outputs, targets, loss))
