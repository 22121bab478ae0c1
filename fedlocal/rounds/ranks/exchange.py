"""Choose, before the first round, what the ranks of a run send each other and when."""

from math import ceil
from typing import Literal, NamedTuple

from fedlocal.rounds.extensions.base import has_synchronous_rounds, list_overridden_hooks
from fedlocal.rounds.memory_needs import (
    describe_extension,
    list_client_state_readers,
    list_individual_update_readers,
)
from fedlocal.rounds.ranks.message_sizes import measure_rank_message_size
from fedlocal.rounds.round_setup import RoundSetup
from fedlocal.slots import Timing
from fedlocal.slots.capabilities import SendsStartModel
from fedlocal.utils.opt_in import find_method_owner_with_mixin

ExchangeForm = Literal["sums", "messages", "states"]


class Exchange(NamedTuple):
    """What the processes (ranks) of a distributed run send each other in a round, and when.

    Attributes:
        form: With "sums", the ranks all-reduce the sums of their clients' decoded updates. With
            "messages", each rank sends its clients' compressed updates to all others. With
            "states", it sends its clients' states too, and does not bit-pack the updates.
        overlaps: Whether the sums or messages travel during the local steps.
    """

    form: ExchangeForm
    overlaps: bool


def choose_rank_exchange(sim: RoundSetup, keeps_updates_on_device: bool = False) -> Exchange:
    """Choose whether distributed ranks exchange summed updates, single updates or client states.

    The result also says whether the transfer overlaps with the local steps. The choice does not
    depend on the number of ranks. With `keeps_updates_on_device` (see `Ranks`), sums are preferred
    also to shorter messages.
    """
    if not has_synchronous_rounds(sim) or list_client_state_readers(sim):
        return Exchange("states", overlaps=False)
    overlaps = sim.strategy.timing is Timing.OVERLAPPED and not find_overlap_obstacle(sim)
    prefers_messages = not keeps_updates_on_device and _is_all_gather_cheaper(sim)
    sends_messages = list_individual_update_readers(sim) or prefers_messages
    return Exchange("messages" if sends_messages else "sums", overlaps)


def _is_all_gather_cheaper(sim: RoundSetup) -> bool:
    """Return whether all-gathering compressed updates is cheaper than all-reducing their dense sum.

    It compares the bytes that the ranks of a distributed run would send in one round.
    """
    members = ceil(sim.participation * len(sim.clients))
    size = sim.once(measure_rank_message_size)
    # Among N ranks, a message travels N - 1 times, and the sum for a global model twice as often.
    copies = 2 * max(1, sim.messages.num_shared_models)
    if size.shortest < size.longest and members <= copies:
        # Optional parts are not all sent in every round, and whole vectors would only tie.
        return True
    return members * size.longest < copies * count_summed_update_bytes(sim)


def count_summed_update_bytes(sim: RoundSetup) -> int:
    """Return the size in bytes of a sum of updates, which has at least 32 bits per entry."""
    return len(sim.start) * max(4, sim.start.element_size())


def find_overlap_obstacle(sim: RoundSetup) -> str:
    """Return why ranks cannot exchange client messages during the local steps; "" if they can.

    Overlapping communication with training needs messages that are final before the steps begin.
    """
    strategy = sim.strategy
    mixing = strategy.mixing
    hook = find_method_owner_with_mixin(mixing, "transmitted_model", SendsStartModel)
    is_known = hook is not None and hook.sends_start_model(mixing)  # type: ignore[arg-type]
    if not is_known or strategy.sends_gradients:
        return f"mixing={type(mixing).__name__} has its messages only after the local steps"
    if sim.strategy.mixing.reads_losses:
        return f"mixing={type(mixing).__name__} reads the clients' losses"
    if strategy.companion is not None:
        return "a personalized model may change the start of the local steps"
    for extension in sim.extensions:
        if list_overridden_hooks(extension, "train", "arrive", "accept"):
            return f"{describe_extension(sim, extension)} may alter or drop uploads"
    return ""
