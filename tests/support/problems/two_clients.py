"""The smallest example of clients that differ: f_i(w) = (w - a_i)^2 / 2 with a = (0, 4), from 1."""

from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedlocal.slots import View
from tests.support.problems.least_squares import Problem

CENTRES = (0.0, 4.0)
TWO_CLIENTS = Problem(
    features=(np.ones((1, 1)),) * 2,
    targets=tuple(np.full((1, 1), a) for a in CENTRES),
    start=np.ones(1),
    widths=(1, 1),
    gradients=tuple((lambda w, a=a: w - a) for a in CENTRES),
)


def of_each(compute: Callable[[View, Any], Any], *states: Any) -> list[Any]:
    """Compute something for both clients; a step has size 0.1, and a state for each."""

    def view(a: float) -> View:
        return View(vector(1.0), (), lambda w: w - a, torch.tensor(0.1, dtype=torch.float64))

    return [compute(view(a), state) for a, state in zip(CENTRES, states, strict=True)]


def vector(value: float) -> Tensor:
    return torch.tensor([value], dtype=torch.float64)
