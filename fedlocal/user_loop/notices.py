"""Say at the start what the user's optimizer decides, and what the strategy does."""

import sys

from torch.optim import SGD, Adam

from fedlocal.rounds.memory_needs import list_individual_update_readers
from fedlocal.slots import inner
from fedlocal.slots.correction.base import NoCorrection
from fedlocal.slots.correction.weight_decay import decay_of
from fedlocal.slots.stability_notes import report_stability
from fedlocal.slots.strategy import Strategy
from fedlocal.user_loop.optimizer import UserOptimizer
from fedlocal.user_loop.worker import Worker
from fedlocal.utils.run_warnings import warn


def report_start(worker: Worker, strategy: Strategy, period: int) -> None:
    """Print the lines and warnings of a start; `strategy` still has its own optimizer."""
    setup = worker.buckets[0].setup
    workers = worker.groups.workers.size
    name = worker.optimizer.name
    verb = "sets" if len(worker.optimizer.wrapped) == 1 else "set"
    lines = [
        f"{workers} worker(s) of {worker.groups.ranks_per_worker} rank(s); the first round has"
        f" {period} local step(s). Your {name} {verb} their learning rate, momentum and weight"
        " decay, in place of the strategy's values. The strategy"
        f" {_describe_effects(worker, strategy)}."
    ]
    if readers := list_individual_update_readers(setup):
        lines.append(
            f"with {', '.join(readers)}, each rank receives the updates of all workers, so its"
            " memory and traffic grow with their number."
        )
    elif len(worker.buckets[0].server.anchor) > 1:
        lines.append(
            "each rank holds a model of every worker, so its memory grows with their number."
        )
    for line in lines:
        print(f"fedlocal: {line}", file=sys.stderr, flush=True)
    report_stability(setup.strategy, len(setup.start))
    _warn_of_other_optimizer(strategy, worker.optimizer)


def _describe_effects(worker: Worker, strategy: Strategy) -> str:
    effects = []
    if type(strategy.correction) is not NoCorrection:
        effects.append("corrects the gradients")
        if decay := decay_of(strategy.correction):
            effects.append(f"adds a weight decay of {decay:g} to them")
    treatments = {
        "keep": "leaves the optimizer's state alone",
        "reset": "resets the optimizer's state in every round",
        "average": "averages the optimizer's state in every round",
    }
    return ", and ".join([*effects, treatments[worker.optimizer.treatment]])


def _warn_of_other_optimizer(strategy: Strategy, optimizer: UserOptimizer) -> None:
    """Warn if no optimizer is of the strategy's kind; without a correction, SGD means any."""
    defined = strategy.inner
    sgds = [one for one in optimizer.wrapped if isinstance(one, SGD)]
    if isinstance(defined, inner.AdamW):
        expected = "Adam or AdamW"
        matches = any(isinstance(one, Adam) for one in optimizer.wrapped)
    elif isinstance(defined, inner.Momentum) and defined.momentum:
        expected = "SGD with momentum"
        matches = any(one.param_groups[0]["momentum"] for one in sgds)
    else:
        expected = "SGD"
        matches = bool(sgds) or type(strategy.correction) is NoCorrection
    if not matches:
        warn(
            f"this strategy is defined with {expected}, but the local steps are those of your"
            f" {optimizer.name}; to compare with a simulation, give that the same optimizer",
            stacklevel=5,
        )
