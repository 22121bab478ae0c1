"""Check that `synchronize` can run a strategy, and find whether it runs on slices of a model."""

import numpy as np
import torch

from fedlocal.slots import Component, Guarantee
from fedlocal.slots.capabilities import Elementwise, MatchesTorchOptimizer
from fedlocal.slots.custom import walk_fields
from fedlocal.slots.period import Period
from fedlocal.slots.sampling import UniformSampling
from fedlocal.slots.strategy import Strategy
from fedlocal.user_loop.requirements import check_runs_in_user_loop
from fedlocal.utils.checks import check_number

SIMULATE = "fedlocal.simulate with runtime='distributed'"


def check_strategy(strategy: Strategy, examples: float | None) -> None:
    """Raise ValueError if workers that step together in a user's loop cannot run the strategy."""
    check_runs_in_user_loop(strategy, on_client=SIMULATE, on_server=SIMULATE)
    if strategy.suits_clients or strategy.mixing.keeps_buffers:
        raise ValueError(f"{strategy.mixing} trains personalized models; use {SIMULATE}")
    if strategy.adapters is not None:
        raise ValueError(
            f"{strategy.adapters} changes the model's adapters; use a method such as local_sgd,"
            f" which trains them like other parameters, or {SIMULATE}"
        )
    if MatchesTorchOptimizer not in type(strategy.inner).__bases__:
        raise ValueError(
            f"{type(strategy.inner).__name__} is part of this method, and your optimizer would"
            f" replace it; pass your optimizer with local_sgd or diloco, or use {SIMULATE}"
        )
    if strategy.sampling != UniformSampling():
        raise ValueError(
            f"{strategy.sampling} selects clients, but every worker trains in every round; leave"
            " the sampling out"
        )
    if strategy.rounds is not None:
        raise ValueError(
            f"this method ends after {strategy.rounds} round(s), but your loop decides when to end;"
            " use local_sgd with a long period"
        )
    _check_period(strategy.period)
    _check_examples(strategy, examples)


def find_whole_model_component(strategy: Strategy) -> Component | None:
    """Return a component that needs the whole model at once; None if all are `Elementwise`."""
    slots = strategy.correction, strategy.uplink, strategy.downlink, strategy.mixing, strategy.outer
    components = (part for part in walk_fields(slots) if isinstance(part, Component))
    return next((part for part in components if Elementwise not in type(part).__bases__), None)


def _check_period(period: Period) -> None:
    short, long = (period.steps(period.init(), 0, np.array([epoch])) for epoch in (1.0, 1e6))
    if period.reads_clock or Guarantee.EQUAL_STEPS in period.breaks or short != long:
        raise ValueError(
            f"{period} counts epochs or seconds, or lets workers take different numbers of steps;"
            " give the period in steps, such as period=32"
        )
    if period.column not in (None, "local_loss"):
        raise ValueError(
            f"{period} reads {period.column}, which your loop does not report; use"
            " loss='local_loss', and call sync.step(loss)"
        )


def _check_examples(strategy: Strategy, examples: float | None) -> None:
    if examples is not None:
        check_number("examples", examples, "; give this rank's number of examples", above=0)
        return
    small, large = strategy.mixing.weigh(torch.tensor([1.0, 3.0]), torch.ones(2))
    if small != large:
        raise ValueError(
            f"{strategy.mixing} weights the workers by their data; pass this rank's number of"
            " examples as examples=, or use weights='uniform'"
        )
