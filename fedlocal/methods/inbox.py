"""Receive the replies of a round: count their bytes, decode them, attack them and guard them."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from math import isnan
from typing import Any, cast

import numpy as np
import torch

from fedlocal.methods.logs import FACTS, MEAN_RATE, TAKEN_BATCHES, UNFILLED
from fedlocal.methods.messages import count_bytes, is_finite
from fedlocal.methods.method import overrides
from fedlocal.methods.model_watch import ServerWatch
from fedlocal.methods.packing import Packed, borrow, copy_tensor, is_dense, pack, unpack, view
from fedlocal.methods.protocol import is_update_attack
from fedlocal.methods.simulation import MethodSimulation, Update
from fedlocal.objective.widening import widen_to_float32
from fedlocal.rounds.attacks import Overheard, UpdateAttack
from fedlocal.rounds.extensions.attack import find_forgers
from fedlocal.rounds.messages.packing import OVERHEAD
from fedlocal.rounds.metrics import LOCAL_LOSS
from fedlocal.vectors.trees import Tree


@dataclass
class Inbox:
    """Receives the updates of a round, and keeps everything except their replies, by client.

    Attributes:
        broadcast: The message to all clients, if replies are updates of it.
        attack_state: The state of an attack on updates.
        facts: The largest value that any client has reported for each of `FACTS`.
        shared_facts: The `FACTS` that all clients have reported.
        unfilled: The sum of the clients' `UNFILLED`.
        taken_batches: Each client's `TAKEN_BATCHES`.
    """

    sim: MethodSimulation
    watch: ServerWatch
    round_index: int
    broadcast: Any
    attack_state: Tree
    facts: dict[str, float] = field(default_factory=dict)
    shared_facts: set[str] = field(default_factory=FACTS.copy)
    unfilled: float = 0
    taken_batches: dict[int, int] = field(default_factory=dict)
    steps: dict[int, int] = field(default_factory=dict)
    rates: dict[int, float] = field(default_factory=dict)
    nbytes: dict[int, int] = field(default_factory=dict)
    logs: dict[int, dict[str, float]] = field(default_factory=dict)
    stored: dict[int, Any] = field(default_factory=dict)
    not_finite: list[int] = field(default_factory=list)

    def receive(self, ids: list[int], updates: Iterable[Update]) -> Iterator[tuple[int, Any]]:
        """Yield the id and the reply of each client that the guard lets through."""
        sim = self.sim
        link = self.sim.link
        # The default hook has read a reply before the next client overwrites its tensors.
        read = unpack if overrides(sim.method, "aggregate") or sim.guard.mode == "skip" else borrow
        for client, reply, steps, logs, stored in self._forge(ids, updates):
            self.steps[client], self.nbytes[client] = steps, count_bytes(reply, sim.like.dtype)
            if MEAN_RATE in logs:
                self.rates[client] = logs.pop(MEAN_RATE)
            self.unfilled += logs.pop(UNFILLED, 0)
            self.taken_batches[client] = int(logs.pop(TAKEN_BATCHES, 0))
            self.shared_facts &= logs.keys()
            for name in FACTS & logs.keys():
                self.facts[name] = max(self.facts.get(name, 0.0), logs.pop(name))
            if link is not None and link.compresses:
                # The compressed bytes have a header of their own.
                self.nbytes[client] -= OVERHEAD
                sent = view(reply, sim.constants)
                update = link.decode(sent, client, self.round_index)
                reply = pack(link.add(sent[1], self.broadcast, update), "the reply", sim.constants)
            if sim.guard.mode != "off" and not _is_reply_finite(sim, reply, logs):
                self.not_finite.append(client)
                if sim.guard.mode == "skip":
                    continue
            self.watch.check_message("train", reply)
            self.logs[client], self.stored[client] = logs, stored
            yield client, read(reply, sim.constants, sim.device)

    def _forge(self, ids: list[int], updates: Iterable[Update]) -> Iterable[Update]:
        """Return the updates after an attack, which needs all of them at once."""
        sim = self.sim
        link = self.sim.link
        index = self.round_index
        members = np.array(ids)
        attack = cast(UpdateAttack, sim.protocol.attack)
        if link is None or not is_update_attack(attack):
            return updates
        if not (bad := find_forgers(attack, members, index)).any():
            return updates
        kept = [*map(_copy_reply, updates)]
        sent = [view(one.reply, sim.constants) for one in kept]
        rows = torch.stack(
            [
                link.decode(one, k, index)
                if link.compresses
                else link.subtract(one, self.broadcast)
                for k, one in zip(ids, sent, strict=True)
            ]
        )
        weights = sim.weights[members]
        is_bad = torch.from_numpy(bad).to(rows.device)
        known = Overheard(
            rows[~is_bad],
            rows[is_bad],
            members[~bad],
            members[bad],
            float(weights[bad].sum() / weights.sum()),
            index,
            sim.seed,
        )
        forged, after = attack.forge(self.attack_state or attack.init(link.start), known)
        if forged is known.own:
            return kept
        self.attack_state = after
        for at, update in zip(np.flatnonzero(bad), forged.expand_as(known.own), strict=True):
            if link.compresses:
                fresh = link.uplink.init(link.start)
                reply, _ = link.encode(sent[at][1], update, fresh, ids[at], index)
            else:
                reply = link.add(sent[at], self.broadcast, update)
            kept[at] = kept[at]._replace(reply=pack(reply, "the reply", sim.constants))
        return kept


def _copy_reply(update: Update) -> Update:
    tensors = tuple(map(copy_tensor, update.reply.tensors))
    return update._replace(reply=update.reply._replace(tensors=tensors))


def _is_reply_finite(sim: MethodSimulation, reply: Packed, logs: dict[str, float]) -> bool:
    """Return whether a reply is finite, including its parameter norm, as FedAvg requires."""
    entries = view(reply, sim.constants) if sim.updated_names else None
    found = map(entries.get, sim.updated_names) if isinstance(entries, dict) else ()
    trained = {id(one): one for one in found if is_dense(one) and one.is_floating_point()}
    squares = sum(
        flat.dot(flat) for flat in (widen_to_float32(one).flatten() for one in trained.values())
    )
    others = (one for one in reply.tensors if id(one) not in trained)
    checked = reply._replace(tensors=(torch.as_tensor(squares), *others))
    # The logged loss is the only sign of a client that keeps its model to itself.
    return is_finite(checked) and not isnan(logs.get(LOCAL_LOSS, 0.0))
