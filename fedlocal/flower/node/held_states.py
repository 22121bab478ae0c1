"""Hold clients' states on the device of the engine's only worker, between two checkpoints.

`fedlocal/flower/protocol/held_states.py` explains why a killed worker loses nothing.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import cached_property, lru_cache

import torch

from fedlocal.flower.node.node import LostError
from fedlocal.flower.node.store import HeldState, NodeStore, States
from fedlocal.flower.protocol.records import StateKey
from fedlocal.utils.machine.device import measure_available_gpu_bytes
from fedlocal.utils.machine.memory import read_available_memory
from fedlocal.vectors.transfers import has_streams

# Share of the available memory that states may take. Lanes and activations need the rest.
_MEMORY_SHARE = 0.5
# Bytes of serialized states that a checkpoint collects in host memory before it writes them.
_WRITE_BYTES = 1 << 28


class WorkerMemory:
    """The states that a process holds for all of its nodes.

    Attributes:
        states: The states by client, and then by the round that has produced them.
        nbytes: Their total size.
    """

    def __init__(self) -> None:
        self.states = defaultdict[int, dict[int, HeldState]](dict)
        self.nbytes = 0

    def add(self, key: StateKey, state: HeldState) -> None:
        """Hold a state whose key is new."""
        self.states[key[1]][key[2]] = state
        self.nbytes += state.nbytes

    def release(self, client: int, kept_round: int | None) -> None:
        """Free a client's states, except that of `kept_round`."""
        states = self.states[client]
        for round_index in states.keys() - {kept_round}:
            self.nbytes -= states.pop(round_index).nbytes


@lru_cache(maxsize=1)
def get_worker_memory(run: str) -> WorkerMemory:
    """Return the states that this process holds for the run with this token."""
    return WorkerMemory()


class HoldingStore(NodeStore):
    """The store of one request: states in the worker's memory if they fit, and else in a file."""

    def __init__(
        self,
        file: NodeStore,
        memory: WorkerMemory,
        device: torch.device,
        checkpointed: Sequence[StateKey],
    ) -> None:
        """Wrap the node's `file`, which keeps the `checkpointed` states of the members."""
        self._file = file
        self._memory = memory
        self._device = device
        self._checkpointed = checkpointed

    def read(self, key: StateKey) -> bytes | None:
        return self._file.read(key)

    def write(self, states: States, kept: Iterable[StateKey]) -> None:
        self._file.write(states, [*kept, *self._checkpointed])

    def find_last_round(self) -> int:
        held = (one for rounds in self._memory.states.values() for one in rounds)
        return max([self._file.find_last_round(), *held])

    def find_held(self, key: StateKey) -> HeldState | None:
        return self._memory.states[key[1]].get(key[2])

    def hold(self, key: StateKey, state: HeldState, kept_round: int | None) -> bool:
        capacity = self._capacity
        self._memory.release(key[1], kept_round)
        fits = self._memory.nbytes + state.nbytes <= capacity
        if fits:
            self._memory.add(key, state.copy())
        return fits

    def save(self, keys: Sequence[StateKey]) -> None:
        """Add these counted states of the request's members to the file.

        Raises:
            LostError: A state is neither held nor in the file.
        """
        self.write({}, keys)
        batch = dict[StateKey, bytes]()
        nbytes = 0
        for key in keys:
            self._memory.release(key[1], key[2])
            if (held := self.find_held(key)) is not None:
                batch[key] = held.serialize()
                nbytes += held.nbytes
            elif self.read(key) is None:
                raise LostError(f"this node has lost the state that client {key[1]} keeps")
            if nbytes >= _WRITE_BYTES:
                # Until the server's checkpoint names these states, a kill only leaves them unused.
                self._file.write(batch, ())
                batch = {}
                nbytes = 0
        self._file.write(batch, ())

    @cached_property
    def _capacity(self) -> float:
        """The bytes that all held states may take."""
        is_gpu = has_streams(self._device)
        available = measure_available_gpu_bytes(self._device) if is_gpu else read_available_memory()
        return _MEMORY_SHARE * (available + self._memory.nbytes)
