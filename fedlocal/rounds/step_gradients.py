"""Count the mini-batch gradients that a local step needs, which the simulated clock charges."""

from contextlib import suppress

import torch
from torch import Tensor

from fedlocal.rounds.component_watch import MutationMonitor
from fedlocal.slots import Strategy, View
from fedlocal.slots.capabilities import Elementwise
from fedlocal.slots.correction import Chain
from fedlocal.vectors.global_rng import use_global_seed


def count_step_gradients(strategy: Strategy, x: Tensor) -> int:
    """Return the gradients of a step, by a trial of its correction and its personalized model.

    Args:
        strategy: The run's strategy, bound to the model's layers.
        x: The initial shared parameters, [P].
    """
    correction, companion = strategy.correction, strategy.companion
    parts = Chain(correction).parts
    if companion is None and all(Elementwise in type(part).__bases__ for part in parts):
        return 1
    count = int(all(one.reads_gradient for one in filter(None, [companion, *parts])))

    def gradient(point: Tensor) -> Tensor:
        nonlocal count
        count += 1
        return torch.ones_like(point)

    # A faulty component fails again in the first round, which explains its error.
    trial = MutationMonitor(strategy).trial(reports=False)
    with trial, use_global_seed(0), torch.no_grad(), suppress(Exception):
        grad = torch.ones_like(x)
        control = correction.control(x)
        view = View(x, control, gradient, x.new_tensor(0.01), second_gradient=gradient)
        if companion is not None:
            full_gradient = torch.ones_like if companion.reads_all_data else None
            state = companion.begin(companion.init(x), x, full_gradient)
            companion.shared_gradient(grad, x, companion.step(grad, x, state, view), view)
        full = grad if correction.reads_all_data else ()
        correction.correct(grad, x, correction.begin(correction.init(x), x, control, full), view)
    return max(count, 1)
