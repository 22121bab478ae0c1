"""Simulated seconds of a finished run under another clock.

The ledger holds bytes and local steps, and a clock converts them into durations. A run whose course
did not depend on its clock can therefore be timed again without training.
"""

import numpy as np
from numpy.typing import NDArray

from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.rounds.clock import Clock
from fedlocal.rounds.clock.clock import compute_region_end_times
from fedlocal.rounds.extensions.availability import Availability, Markov, get_availability
from fedlocal.rounds.extensions.base import RoundHooks, list_overridden_hooks
from fedlocal.rounds.extensions.deadline import get_deadline
from fedlocal.rounds.extensions.order import list_custom_extensions
from fedlocal.rounds.goal import find_budget
from fedlocal.rounds.ledger import Ledger
from fedlocal.slots import Sampling, Timing
from fedlocal.slots.capabilities import IgnoresSeconds
from fedlocal.utils.user_code import find_method_owner_with_mixin


def replay(ledger: Ledger, clock: Clock, seed: int) -> NDArray[np.float64]:
    """Recompute the simulated seconds at the end of each round under another clock, [R].

    Args:
        ledger: The bytes and local steps of the run's R rounds. Training must not have depended on
            simulated time, which excludes deadlines and asynchronous strategies, for example.
        clock: The new timing model, which converts bytes and steps to seconds.
        seed: Random seed of the run.

    Raises:
        ValueError: The clock has `seconds_per_example`, and the ledger has no numbers of examples.
    """
    if ledger.examples is not None:
        clock = clock.on_batches(ledger.examples, ledger.batch_size)
    clock = clock.charge_gradients(ledger.gradients)
    if all(record.regions is None for record in ledger.records):
        return np.cumsum([clock.seconds(record, seed) for record in ledger.records])
    ends = 0.0
    seconds = list[float]()
    for record in ledger.records:
        ends = compute_region_end_times(clock, record, seed, ends)
        seconds.append(ends.max())
    return np.array(seconds)


def explain_clock_dependence(sim: AnySimulation) -> str:
    """Return why a run's training depended on its simulated clock; "" if it did not.

    Only a run without such a dependence can be timed under another clock with `replay`.
    """
    if (budget := find_budget(sim.goal)) and budget.column == "sim_seconds":
        return "a budget of simulated seconds limited the number of rounds"
    is_method = isinstance(sim, MethodSimulation)
    availability = sim.protocol.availability if is_method else get_availability(sim)
    if type(availability) not in (Availability, Markov):
        return "client availability depended on the simulated time"
    if is_method:
        return ""
    if sim.strategy.timing is Timing.ASYNCHRONOUS:
        return "updates were applied in the order in which they arrived"
    if get_deadline(sim).seconds is not None:
        return "a deadline decided which clients replied, and after how many steps"
    if sim.strategy.period.reads_clock:
        return "the number of local steps depended on the simulated time"
    if _may_read_seconds(sim.strategy.sampling):
        return "client selection used the simulated seconds of each client"
    # The last hook, `measure`, cannot affect the training.
    hooks = RoundHooks._fields[:-1]
    if any(list_overridden_hooks(extension, *hooks) for extension in list_custom_extensions(sim)):
        return "an extension could read the simulated time"
    return ""


def _may_read_seconds(sampling: Sampling) -> bool:
    """Return whether a sampling may learn from the simulated seconds of a round."""
    observes = type(sampling).observe is not Sampling.observe
    return observes and find_method_owner_with_mixin(sampling, "observe", IgnoresSeconds) is None
