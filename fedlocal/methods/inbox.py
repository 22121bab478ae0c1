"""Receive a round's replies: count bytes, decompress, apply attacks and find non-finite values."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from math import isnan
from typing import Any, cast

import numpy as np
import torch

from fedlocal.methods.logs import DIAGNOSTICS, MEAN_LR, MISSING_EXAMPLES, TAKEN_BATCHES
from fedlocal.methods.messages import UpdateLink, count_message_bytes, is_finite
from fedlocal.methods.method import overrides_hook
from fedlocal.methods.model_watch import GlobalModelWatch
from fedlocal.methods.packing import (
    Packed,
    copy_tensor,
    is_dense,
    pack,
    unpack,
    unpack_read_only,
    unpack_view,
)
from fedlocal.methods.protocol import is_model_poisoning_attack
from fedlocal.methods.simulation import MethodSimulation, Update
from fedlocal.objective.precision import widen_to_float32
from fedlocal.rounds.attacks import Overheard, UpdateAttack
from fedlocal.rounds.extensions.attack import compute_forger_mask
from fedlocal.rounds.messages.packing import OVERHEAD
from fedlocal.rounds.metrics import LOCAL_LOSS
from fedlocal.vectors.trees import Tree


@dataclass
class Inbox:
    """Streams a round's replies to the server, and records the clients' costs, logs and states.

    Attributes:
        sim: The run.
        watch: Checks the replies for frozen parameters.
        round_index: The index of the round, from 0.
        broadcast: The message to all clients, if replies are converted to differences from it.
        attack_state: The state of a model poisoning attack.
        diagnostics: The largest value that any client has reported for each of `DIAGNOSTICS`.
        shared_diagnostics: The `DIAGNOSTICS` that all clients have reported.
        missing_examples: The total number of examples missing from incomplete batches.
        taken_batches: The number of batches that each client consumed from its sequence.
        steps: Each client's number of local steps.
        mean_lrs: Each client's mean learning rate.
        nbytes: The size of each client's reply in bytes.
        logs: The logged metrics of each client whose reply was accepted.
        client_states: The next state of each client whose reply was accepted.
        non_finite_clients: The clients whose reply or loss is not finite.
    """

    sim: MethodSimulation
    watch: GlobalModelWatch
    round_index: int
    broadcast: Any
    attack_state: Tree
    diagnostics: dict[str, float] = field(default_factory=dict)
    shared_diagnostics: set[str] = field(default_factory=DIAGNOSTICS.copy)
    missing_examples: float = 0
    taken_batches: dict[int, int] = field(default_factory=dict)
    steps: dict[int, int] = field(default_factory=dict)
    mean_lrs: dict[int, float] = field(default_factory=dict)
    nbytes: dict[int, int] = field(default_factory=dict)
    logs: dict[int, dict[str, float]] = field(default_factory=dict)
    client_states: dict[int, Any] = field(default_factory=dict)
    non_finite_clients: list[int] = field(default_factory=list)

    def receive(self, ids: list[int], updates: Iterable[Update]) -> Iterator[tuple[int, Any]]:
        """Record each update and yield (client id, reply); `guard=skip` drops non-finite ones."""
        sim = self.sim
        link = sim.link
        # The default hook has read a reply before the next client overwrites its tensors.
        unpack_reply = (
            unpack
            if overrides_hook(sim.method, "aggregate") or sim.guard.mode == "skip"
            else unpack_read_only
        )
        for client, reply, steps, logs, stored in self._apply_attack(ids, updates):
            self.steps[client] = steps
            self.nbytes[client] = count_message_bytes(reply, sim.like.dtype)
            self._extract_diagnostics(client, logs)
            if link is not None and link.is_compressed:
                # The compressed bytes have a header of their own.
                self.nbytes[client] -= OVERHEAD
                sent = unpack_view(reply, sim.constants)
                update = link.decode(sent, client, self.round_index)
                # `sent[1]` is the reply without its trained parameters.
                reply = pack(
                    link.apply_update(sent[1], self.broadcast, update), "the reply", sim.constants
                )
            if sim.guard.mode != "off" and not _is_reply_finite(sim, reply, logs):
                self.non_finite_clients.append(client)
                if sim.guard.mode == "skip":
                    continue
            self.watch.check_message("train", reply)
            self.logs[client] = logs
            self.client_states[client] = stored
            yield client, unpack_reply(reply, sim.constants, sim.device)

    def _extract_diagnostics(self, client: int, logs: dict[str, float]) -> None:
        """Move the internal entries of a client's logs into the inbox, leaving only its metrics."""
        if MEAN_LR in logs:
            self.mean_lrs[client] = logs.pop(MEAN_LR)
        self.missing_examples += logs.pop(MISSING_EXAMPLES, 0)
        self.taken_batches[client] = int(logs.pop(TAKEN_BATCHES, 0))
        self.shared_diagnostics &= logs.keys()
        for name in DIAGNOSTICS & logs.keys():
            self.diagnostics[name] = max(self.diagnostics.get(name, 0.0), logs.pop(name))

    def _apply_attack(self, ids: list[int], updates: Iterable[Update]) -> Iterable[Update]:
        """Replace the Byzantine clients' replies by those that a model poisoning attack forges.

        An active attack needs all updates at once. Otherwise `updates` is returned unread.
        """
        sim = self.sim
        link = sim.link
        round_index = self.round_index
        cohort = np.array(ids)
        attack = cast(UpdateAttack, sim.protocol.attack)
        if link is None or not is_model_poisoning_attack(attack):
            return updates
        is_byzantine = compute_forger_mask(attack, cohort, round_index)
        if not is_byzantine.any():
            return updates

        # Show the attack every client's update as a flat vector.
        received = [*map(_copy_reply, updates)]
        replies = [unpack_view(one.reply, sim.constants) for one in received]
        vectors = torch.stack(
            [
                self._read_update_vector(link, client, reply)
                for client, reply in zip(ids, replies, strict=True)
            ]
        )
        weights = sim.weights[cohort]
        byzantine_mask = torch.from_numpy(is_byzantine).to(vectors.device)
        overheard = Overheard(
            honest=vectors[~byzantine_mask],
            own=vectors[byzantine_mask],
            honest_ids=cohort[~is_byzantine],
            ids=cohort[is_byzantine],
            weight=float(weights[is_byzantine].sum() / weights.sum()),
            round_index=round_index,
            seed=sim.seed,
        )
        forged, next_state = attack.forge(self.attack_state or attack.init(link.start), overheard)
        if forged is overheard.own:
            return received
        self.attack_state = next_state

        # Turn the forged vectors back into replies.
        byzantine_rows = np.flatnonzero(is_byzantine)
        for row, vector in zip(byzantine_rows, forged.expand_as(overheard.own), strict=True):
            if link.is_compressed:
                compressor_state = link.uplink.init(link.start)
                other_entries = replies[row][1]
                reply, _ = link.encode(
                    other_entries,
                    vector,
                    compressor_state,
                    client=ids[row],
                    round_index=round_index,
                )
            else:
                reply = link.apply_update(replies[row], self.broadcast, vector)
            received[row] = received[row]._replace(reply=pack(reply, "the reply", sim.constants))
        return received

    def _read_update_vector(self, link: UpdateLink, client: int, reply: Any) -> torch.Tensor:
        """Return the change [P] of the trained parameters in a reply, which may be compressed."""
        if link.is_compressed:
            return link.decode(reply, client, self.round_index)
        return link.compute_update(reply, self.broadcast)


def _copy_reply(update: Update) -> Update:
    """Return the update with copied reply tensors, which the next client cannot overwrite."""
    tensors = tuple(map(copy_tensor, update.reply.tensors))
    return update._replace(reply=update.reply._replace(tensors=tensors))


def _is_reply_finite(sim: MethodSimulation, reply: Packed, logs: dict[str, float]) -> bool:
    """Return whether a client's reply has only finite values, and its logged loss is not NaN.

    As in the built-in FedAvg, a reply also fails if the squared norm of its parameters overflows.
    """
    entries = unpack_view(reply, sim.constants) if sim.reply_parameter_names else None
    parameters = map(entries.get, sim.reply_parameter_names) if isinstance(entries, dict) else ()
    trained = {id(one): one for one in parameters if is_dense(one) and one.is_floating_point()}
    vectors = (widen_to_float32(one).flatten() for one in trained.values())
    squared_norm = sum(vector.dot(vector) for vector in vectors)
    others = (one for one in reply.tensors if id(one) not in trained)
    checked = reply._replace(tensors=(torch.as_tensor(squared_norm), *others))
    # If a client does not send its model, only its logged loss can reveal divergence.
    return is_finite(checked) and not isnan(logs.get(LOCAL_LOSS, 0.0))
