"""Detect language-model targets that copy the input tokens instead of being shifted.

Transformers shifts such labels inside its models. A loss in fedlocal compares position t with
target t, so the model would learn to repeat its input, at a perplexity near 1.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.models.causal import CausalLM
from fedlocal.models.decoder import GPT
from fedlocal.objective.steps.batch_reader import is_mean_over_tokens
from fedlocal.utils.run_warnings import refuse_deviation

# Number of evenly spaced sequences to check, and the fewest targets that rule out a chance match.
_SAMPLED_SEQUENCES = 256
_MIN_TARGETS = 4
_ADVICE = "shift them to the next token: x = ids[:, :-1], y = labels[:, 1:]"


def check_targets_shifted(
    model: nn.Module, loss: Any, sets: Mapping[str, tuple[Tensor, Tensor]]
) -> None:
    """Check that token targets are shifted to the next token, and are not copies of the inputs.

    `sets` maps each dataset's name to its (inputs, targets). Copied targets can be accepted
    unless the model is known to be a causal language model. A custom loss is not checked, because
    it may shift the targets by itself.

    Raises:
        ValueError: Some sequence's targets are its inputs, and the model is a causal one.
    """
    is_causal = any(isinstance(module, CausalLM | GPT) for module in model.modules())
    for role, (x, y) in sets.items():
        if role == "client_test" or not is_mean_over_tokens(loss, y):
            continue
        if x.dim() != 2 or x.shape != y.shape or x.is_floating_point() or not len(x):
            continue
        rows = torch.from_numpy(
            np.unique(np.linspace(0, len(x) - 1, _SAMPLED_SEQUENCES).astype(int))
        )
        inputs = x[rows.to(x.device)].cpu()
        targets = y[rows.to(y.device)].cpu()
        name = role.replace("clients", "training")
        copied = _compute_unshifted_fraction(inputs, targets)
        if copied and is_causal:
            raise ValueError(
                f"the {name} targets are copies of the input tokens, which the model would learn to"
                f" repeat; {_ADVICE}"
            )
        if copied > 0.5 or _are_all_targets_unshifted(inputs, targets):
            problem = f"the {name} targets equal the input tokens; for a language model, {_ADVICE}"
            refuse_deviation("copied_targets", problem)


def _compute_unshifted_fraction(x: Tensor, y: Tensor) -> float:
    """Return the fraction of sequences whose targets `y` are unshifted copies of the tokens `x`.

    Negative targets are ignored. A sequence does not count as copied if it has too few targets to
    rule out chance, or if its targets equal the next tokens as well.
    """
    ignored = y < 0
    is_equal = ((y == x) | ignored).all(1)
    is_next = ((y[:, :-1] == x[:, 1:]) | ignored[:, :-1]).all(1)
    return float((is_equal & ~is_next & ((~ignored).sum(1) >= _MIN_TARGETS)).float().mean())


def _are_all_targets_unshifted(x: Tensor, y: Tensor) -> bool:
    """Return whether all targets `y` are unshifted copies of the input tokens `x`.

    Negative targets are ignored. The result is False if the whole batch has too few targets to rule
    out chance, or if they equal the next tokens as well.
    """
    counted = y >= 0
    is_next = (y[:, :-1] == x[:, 1:])[counted[:, :-1]]
    is_shifted = len(is_next) > 0 and is_next.all()
    return bool(counted.sum() >= _MIN_TARGETS and (y == x)[counted].all() and not is_shifted)
