"""Outputs and targets as metrics take them."""

import torch

from fedlocal.objective.losses import cross_entropy
from fedlocal.objective.metrics import Evaluated
from fedlocal.objective.scoring.decision import OPEN_DECISION
from fedlocal.objective.scoring.inference import prepare_outputs_for_metrics


def evaluated(outputs, targets, loss=cross_entropy) -> Evaluated:
    outputs, targets = torch.as_tensor(outputs), torch.as_tensor(targets)
    return prepare_outputs_for_metrics(OPEN_DECISION, loss, outputs, targets)
