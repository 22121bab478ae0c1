"""Time a finished run under another clock, and describe its workload for a fitted clock.

The ledger holds bytes and local steps, and a clock converts them into durations. A run whose course
did not depend on its clock can therefore be timed again without training.
"""

from collections.abc import Iterator
from hashlib import sha256
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.rounds.clock import Clock
from fedlocal.rounds.clock.clock import compute_region_end_times
from fedlocal.rounds.clock.fitted import WORKLOAD_KEY, Workload
from fedlocal.rounds.cohorts.memory_needs import list_individual_update_readers
from fedlocal.rounds.extensions.availability import Availability, Markov, get_availability
from fedlocal.rounds.extensions.base import (
    RoundHooks,
    has_synchronous_rounds,
    list_overridden_hooks,
)
from fedlocal.rounds.extensions.deadline import QuorumCutoff, get_deadline
from fedlocal.rounds.extensions.order import list_custom_extensions
from fedlocal.rounds.extensions.regions import RegionLinks
from fedlocal.rounds.goal import find_budget
from fedlocal.rounds.ledger import Ledger
from fedlocal.rounds.ranks.exchange import (
    choose_rank_exchange,
    count_summed_update_bytes,
    measure_rank_message_size,
)
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots import Compressor, Sampling, Timing
from fedlocal.slots.capabilities import IgnoresSeconds
from fedlocal.slots.compress import Contractive, ErrorFeedback, Identity, PerLayer
from fedlocal.slots.correction import Chain, NoCorrection
from fedlocal.utils.user_code import find_method_owner_with_mixin
from fedlocal.vectors.trees import Tree, leaves

# Compressors that take little time compared with those that they wrap.
_CHEAP_COMPRESSORS = (Contractive, ErrorFeedback, Identity, PerLayer)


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
    sampling = sim.strategy.sampling
    observes = type(sampling).observe is not Sampling.observe
    if observes and find_method_owner_with_mixin(sampling, "observe", IgnoresSeconds) is None:
        return "client selection used the simulated seconds of each client"
    # The last hook, `measure`, cannot affect the training.
    hooks = RoundHooks._fields[:-1]
    if any(list_overridden_hooks(extension, *hooks) for extension in list_custom_extensions(sim)):
        return "an extension could read the simulated time"
    return ""


def summarize_workload(sim: AnySimulation) -> dict[str, Any]:
    """Return the summary's entry on a run's computation and traffic per round (`Workload`).

    A timing model that is fitted to measured runs predicts durations from this entry. For a run
    that such a model does not support, such as an asynchronous one, the entry is the reason.
    """
    if not isinstance(sim, Simulation):
        obstacle = "a fedlocal.Method"
    elif not has_synchronous_rounds(sim):
        obstacle = "asynchronous runs"
    elif get_deadline(sim).seconds is not None or sim.find(QuorumCutoff):
        obstacle = "rounds with a deadline or a quorum"
    elif sim.find(RegionLinks):
        obstacle = "methods with regions"
    else:
        try:
            return {WORKLOAD_KEY: sim.once(_describe_workload)._asdict()}
        except Exception as error:
            # A user's compressor may reject the probe. That must not cost a run its summary.
            obstacle = f"a run whose messages cannot be measured ({error!r})"
    return {WORKLOAD_KEY: f"a fitted clock cannot time {obstacle}"}


def _describe_workload(sim: Simulation) -> Workload:
    """Return the model, step and message sizes that determine how long a run's rounds take."""
    strategy = sim.strategy
    formats = sim.messages
    exchange = choose_rank_exchange(sim)
    message, reports = formats.upload.sample
    state_bytes = _count_bytes(sim.init_client_state())
    size = sim.once(measure_rank_message_size)
    message_ranges = {
        "sums": [0, 0],
        "messages": [size.shortest, size.longest],
        "states": [_count_bytes(message) + state_bytes] * 2,
    }
    links = strategy.mixing.links(0, len(sim.clients))
    models = max(formats.num_shared_models, 1)

    trained = len(sim.start) + sim.objective.layout.personal.size
    dtype = str(sim.start.dtype).removeprefix("torch.")
    shapes = sorted(tuple(parameter.shape) for parameter in sim.objective.model.parameters())
    digest = sha256(repr(shapes).encode()).hexdigest()[:8]
    # The components that determine the cost of a local step.
    parts = strategy.inner, *Chain(strategy.correction).parts, strategy.companion
    step = [
        type(one).__name__ for one in parts if one is not None and type(one) is not NoCorrection
    ]
    if sim.objective.private is not None:
        step.append("privacy")
    return Workload(
        model=f"{trained} trained {dtype} parameters (shapes {digest})",
        batch_size=",".join(map(str, np.unique(sim.batch_size or 0))),
        clients=len(sim.clients),
        step="+".join(step),
        uplink="+".join(_list_costly_compressors(strategy.uplink)),
        downlink="+".join(_list_costly_compressors(strategy.downlink)),
        has_states=state_bytes > 0,
        ledger_copies=1.0 if links is None else max(1.0, float(links.sum()) / len(sim.clients)),
        upload_range=[int(formats.upload.min_nbytes), int(formats.upload.nbytes)],
        broadcast_range=[
            int(models * formats.change.min_nbytes),
            int(models * formats.whole.nbytes),
        ],
        shares_broadcast=formats.num_shared_models > 0,
        gradient_bytes=formats.model.nbytes if strategy.correction.needs_gradient_exchange else 0,
        message_range=[*map(int, message_ranges[exchange.form])],
        sum_bytes=models * count_summed_update_bytes(sim) if exchange.form == "sums" else 0,
        report_bytes=_count_bytes(reports),
        sums_reports=exchange.form != "states" and not list_individual_update_readers(sim),
        overlaps=exchange.overlaps,
    )


def _count_bytes(tree: Tree) -> int:
    """Return the total size in bytes of all tensors in a nested structure."""
    return sum(tensor.nbytes for tensor in leaves(tree))


def _list_costly_compressors(compressor: Compressor) -> Iterator[str]:
    """Yield the class names of a compressor and of the compressors nested in it.

    Those with negligible compute time, such as `Identity` and `ErrorFeedback`, are left out.
    """
    if type(compressor) not in _CHEAP_COMPRESSORS:
        yield type(compressor).__name__
    for name in getattr(compressor, "__dataclass_fields__", ()):
        if isinstance(part := getattr(compressor, name, None), Compressor):
            yield from _list_costly_compressors(part)
