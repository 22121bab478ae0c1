"""Messages between `strategy_of` and `local_round` that a faulty machine has changed.

Whatever is done to them, the run ends, and its result is that of a run in which the clients that
were left out had not replied.
"""

import random

import numpy as np
import pytest
import torch
from flwr.app import Array, Message, RecordDict

from fedlocal.flower.user_app.inprocess import FIRST_NODE_ID
from tests.support.choices import FUZZ
from tests.support.flower.mutations import mutated
from tests.support.flower.user_loop import METHODS, K, app, params

pytestmark = pytest.mark.extended

ROUNDS = 4
NAMES = ["local_sgd", "scaffold", "double_compression"]


def spoiled(content: RecordDict, rng: random.Random) -> RecordDict:
    """A copy with one thing wrong that the other side can know.

    Flower's mods may change the parameters, by noise for example, so they have no checksum of ours.
    """
    while True:
        changed = mutated(content, rng)
        if forms(changed) != forms(content):
            return changed


def forms(content: RecordDict) -> list[object]:
    """Everything in a message but the values of the named parameters."""
    return [
        (key, name, form_of(value) if key == "arrays" and name != "upload" else str(value))
        for key, record in content.items()
        for name, value in record.items()
    ]


def form_of(array: Array) -> object:
    try:
        values = array.numpy()
    except Exception:
        return None
    return values.dtype, values.shape, bool(np.isfinite(values).all())


def direction(message: Message) -> str:
    data = message.metadata
    if data.message_type != "train" or message.has_error():
        return ""
    return "reply" if data.reply_to_message_id else "request"


def check(name: str, seed: int, side: str) -> int:
    """Run with a third of the messages mutated; return how many were."""
    rng, seen, counts, used = random.Random(seed), 0, [0] * ROUNDS, []

    def spoil(message):
        nonlocal seen
        if direction(message) == side:
            current, seen = seen // K, seen + 1
            if rng.random() < 0.4 and counts[current] < K - 1:
                counts[current] += 1
                message.content = spoiled(message.content, rng)
        return (message,)

    def watched(strategy):
        apply = strategy._aggregate_uploads
        strategy._aggregate_uploads = lambda found: (used.append({*found}), apply(found))
        return strategy

    result = app(METHODS[name], ROUNDS, carry=spoil, wrap=watched)
    replies = 0

    def lose(message):
        nonlocal replies
        if direction(message) != "reply":
            return (message,)
        current, replies = replies // K, replies + 1
        return (message,) if message.metadata.src_node_id - FIRST_NODE_ID in used[current] else ()

    expected = app(METHODS[name], ROUNDS, carry=lose)
    assert torch.equal(params(result), params(expected)), f"seed {seed}"
    return sum(counts)


@pytest.mark.parametrize("side", ["reply", "request"])
def test_no_message_ends_a_run_or_changes_it_unnoticed(side):
    assert sum(check(NAMES[i % 3], i, side) for i in range(3)) > 10


@pytest.mark.slow
@pytest.mark.parametrize("side", ["reply", "request"])
def test_a_thousand_messages(side):
    count = seed = 0
    while count < 1000 * FUZZ:
        count += check(NAMES[seed % 3], 1000 + seed, side)
        seed += 1
