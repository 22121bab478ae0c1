"""Choose, before the first round, what the ranks of a run send each other and when."""

from collections.abc import Iterator, Sequence
from math import ceil
from typing import Literal, NamedTuple

import torch

from fedlocal.rounds.cohorts.memory_needs import (
    describe_extension,
    list_client_state_readers,
    list_individual_update_readers,
)
from fedlocal.rounds.extensions.base import has_synchronous_rounds, list_overridden_hooks
from fedlocal.rounds.extensions.deadline import DeadlineCutoff, QuorumCutoff
from fedlocal.rounds.extensions.regions import RegionLinks
from fedlocal.rounds.interfaces import RoundSetup
from fedlocal.rounds.messages.packing import (
    OVERHEAD,
    count_message_bytes,
    count_optional_bytes,
    has_finite_values,
    pack_stacked_messages,
    unpack_stacked_messages,
)
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots import Timing
from fedlocal.slots.capabilities import EncodesMessages, SendsStartModel
from fedlocal.slots.component import find_custom_components
from fedlocal.slots.inner.wrappers import get_optimizer_sync_intervals
from fedlocal.utils.user_code import find_method_owner_with_mixin
from fedlocal.vectors.trees import Tree, leaves, tree_map

ExchangeForm = Literal["sums", "messages", "states"]


class Exchange(NamedTuple):
    """The form and timing of the transfers between the ranks of a distributed run in a round.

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
    overlaps = sim.strategy.timing is Timing.OVERLAPPED and not _find_overlap_obstacle(sim)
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


def _find_overlap_obstacle(sim: RoundSetup) -> str:
    """Return why ranks cannot exchange client messages during the local steps; "" if they can.

    Overlapping communication with training needs messages that are final before the steps begin.
    """
    strategy = sim.strategy
    mixing = strategy.mixing
    hook = find_method_owner_with_mixin(mixing, "transmitted_model", SendsStartModel)
    is_known = hook is not None and hook.sends_start_model(mixing)  # type: ignore[arg-type]
    if not is_known or strategy.sends_gradients:
        return f"mixing={type(mixing).__name__} has its messages only after the local steps"
    if mixing.reads_losses:
        return f"mixing={type(mixing).__name__} reads the clients' losses"
    if strategy.companion is not None:
        return "a personalized model may change the start of the local steps"
    for extension in sim.extensions:
        if list_overridden_hooks(extension, "train", "arrive", "accept"):
            return f"{describe_extension(sim, extension)} may alter or drop uploads"
    return ""


class MessageSize(NamedTuple):
    """The size of one client's compressed update when distributed ranks send it to each other.

    Other uploaded values, such as control variates, are not included.

    Attributes:
        shortest: Bytes without the fields that the compressor sends only in some rounds.
        longest: Bytes with all fields.
        is_packed: Whether the update is packed into the bit widths that its compressor declares;
            otherwise its tensors are sent as they are.
    """

    shortest: int
    longest: int
    is_packed: bool


def measure_rank_message_size(sim: RoundSetup) -> MessageSize:
    """Measure the bytes in which distributed ranks send one client's compressed update.

    This also decides whether updates are bit-packed: only if that shortens them.
    """
    sample, _ = sim.messages.upload.sample
    layout, _ = sim.messages.upload.layout
    unpacked = sum(tensor.nbytes for tensor in leaves(sample))
    longest = count_message_bytes(layout, sim.start.dtype) - OVERHEAD
    shortest = longest - count_optional_bytes(layout, sim.start.dtype)
    if unpacked <= shortest:
        return MessageSize(unpacked, unpacked, is_packed=False)
    return MessageSize(shortest, longest, is_packed=True)


def try_pack_losslessly(
    sim: RoundSetup, messages: Tree, num_clients: int
) -> tuple[bytes, Tree] | None:
    """Bit-pack the clients' compressed updates, and verify that no value is changed.

    Returns:
        The packed bytes, and the updates as unpacked from these bytes. None if packing would
        change a value, as it may for the codes of a diverged update.

    Raises:
        FieldOverflowError: A user's compressor sends a value that does not fit its field.
    """
    layout, _ = sim.messages.upload.layout
    messages = tree_map(lambda tensor: tensor.cpu(), messages)
    try:
        packed = pack_stacked_messages(messages, layout, sim.start.dtype, num_clients)
        restored = unpack_messages(sim, memoryview(packed), num_clients)
    except ValueError:
        if find_custom_components(sim.strategy.uplink) and has_finite_values(messages):
            raise
        return None
    return (packed, restored) if all(leaves(tree_map(torch.equal, messages, restored))) else None


def unpack_messages(sim: RoundSetup, data: memoryview, count: int) -> Tree:
    """Unpack the bit-packed compressed updates of `count` clients into CPU tensors [count, ...]."""
    sample, _ = sim.messages.upload.sample
    layout, _ = sim.messages.upload.layout
    return unpack_stacked_messages(data, layout, sample, sim.start.dtype, count)


def describe_simulated_savings(
    sim: Simulation,
    exchange: Exchange,
    state_readers: Sequence[str],
    keeps_updates_on_device: bool = False,
) -> str:
    """Return a notice of the savings that a distributed run only simulates; "" if there are none.

    The reported bytes and simulated time may benefit from features, such as compression, that do
    not speed up the real communication between the run's processes (ranks). The notice also lists
    `state_readers`, the features that force ranks to exchange all client states in every round. For
    `keeps_updates_on_device`, see `Ranks`.
    """
    parts = []
    if savings := [
        *_list_simulated_byte_savings(sim, exchange, keeps_updates_on_device),
        *_list_simulated_time_savings(sim, exchange),
    ]:
        parts.append(f"these savings exist only on the simulated clock: {', '.join(savings)}")
    if state_readers:
        parts.append(f"all client states travel in every round, for {', '.join(state_readers)}")
    return f"between ranks, {'; '.join(parts)}" if parts else ""


def _list_simulated_byte_savings(
    sim: Simulation, exchange: Exchange, keeps_updates_on_device: bool
) -> Iterator[str]:
    """Yield a phrase for each feature that lowers the reported bytes but not the real traffic.

    An example is compression, if the ranks of a distributed run exchange dense sums anyway.
    """
    mixing = sim.strategy.mixing
    size = sim.once(measure_rank_message_size)
    if size.shortest < sim.start.nbytes:
        if exchange.form == "sums" and keeps_updates_on_device:
            yield "compression (the GPUs of one host send a dense sum)"
        elif exchange.form == "sums":
            yield "compression (ranks send a dense sum, as all messages together may be larger)"
        elif size.is_packed and (exchange.form == "states" or keeps_updates_on_device):
            yield "bit packing (messages travel as tensors)"
    elif sim.messages.can_send_deltas:
        yield "the compressed broadcast (ranks exchange only updates)"
    if isinstance(mixing, EncodesMessages) or mixing.polls:
        yield f"the smaller traffic of mixing={type(mixing).__name__} (ranks send whole updates)"
    if get_optimizer_sync_intervals(sim.strategy.inner):
        yield "rarer averaging of optimizer states (they travel in every round)"
    if sim.find(RegionLinks):
        yield "regions (all ranks exchange updates in every round)"
    elif has_synchronous_rounds(sim) and (links := mixing.links(0, len(sim.clients))) is not None:
        if links.sum() < len(sim.clients) * (len(sim.clients) - 1):
            yield "having few or no neighbors (every rank receives all updates)"


def _list_simulated_time_savings(sim: Simulation, exchange: Exchange) -> Iterator[str]:
    """Yield a phrase for each feature that lowers the simulated time but not the real time.

    An example is a deadline for stragglers, since a distributed round waits for all ranks anyway.
    """
    if not has_synchronous_rounds(sim):
        yield "asynchrony (ranks follow the simulated order of arrivals)"
    is_overlapped = sim.strategy.timing is Timing.OVERLAPPED or sim.strategy.delay
    if is_overlapped and not exchange.overlaps:
        yield f"overlap ({_find_overlap_obstacle(sim) or 'updates travel with the states'})"
    if sim.find(DeadlineCutoff) or sim.find(QuorumCutoff):
        yield "not waiting for stragglers (a round waits for all ranks)"
