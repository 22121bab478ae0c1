"""Detection of targets that copy the input tokens, where they should be the next tokens.

Transformers shifts such labels inside its models. A loss in fedlocal compares position t with
target t, so the model would learn to repeat its input, at a perplexity near 1.
"""

import logging

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.models.causal import CausalLM
from fedlocal.models.decoder import GPT

log = logging.getLogger(__name__)

# Sequences that are read, evenly spaced; and targets from which one is no copy by chance.
_SAMPLE, _FEWEST_TARGETS = 256, 4
_ADVICE = "shift them to the next token: x = ids[:, :-1], y = labels[:, 1:]"


def check_shifted(model: nn.Module, loss_is_known: bool, x: Tensor, y: Tensor, name: str) -> None:
    """Refuse targets that copy the inputs of a causal language model; warn for other models.

    Args:
        model: The model of the run.
        loss_is_known: Whether the loss is known not to shift the targets by itself.
        x: Inputs, [n, ...].
        y: Targets, [n, ...]; negative ones do not count.
        name: Name of the examples in messages.

    Raises:
        ValueError: Some sequence's targets are its inputs, and the model is a causal one.
    """
    are_tokens = x.dim() == 2 and x.shape == y.shape and not y.is_floating_point()
    if not (loss_is_known and are_tokens and len(x)) or x.is_floating_point():
        return
    rows = torch.from_numpy(np.unique(np.linspace(0, len(x) - 1, _SAMPLE).astype(int)))
    x, y = x[rows.to(x.device)], y[rows.to(y.device)]
    ignored = y < 0
    equal = ((y == x) | ignored).all(1)
    is_next = ((y[:, :-1] == x[:, 1:]) | ignored[:, :-1]).all(1)
    copies = equal & ~is_next & ((~ignored).sum(1) >= _FEWEST_TARGETS)
    if not copies.any():
        return
    if any(isinstance(module, CausalLM | GPT) for module in model.modules()):
        raise ValueError(
            f"the {name} targets are copies of the input tokens, which the model would learn to"
            f" repeat; {_ADVICE}"
        )
    if equal.all():
        log.warning(
            "the %s targets equal the input tokens; for a language model, %s", name, _ADVICE
        )
