"""The bytes of a user's compressor are those of messages that survive packing."""

from dataclasses import dataclass, replace
from math import nan

import numpy as np
import pytest
import torch
from torch import nn

import fedlocal
import strategies
from fedlocal.rounds.messages import round_trip
from fedlocal.rounds.messages.packing import FieldOverflowError, Header, pack, unpack
from fedlocal.rounds.ranks.exchange import try_pack_losslessly
from fedlocal.slots import Compressor, Field
from fedlocal.slots.compress import QSGD, ErrorFeedback
from fedlocal.utils.checks import HookError
from fedlocal.vectors import running_sums
from tests.support.rounds.attacked_runs import simulation

FEDAVG = strategies.fedavg(0.1, 2)
OVERFLOW = r"sends -1 in a Field with bits=2, which holds the whole numbers 0 to 3; shift the codes"


@dataclass(frozen=True)
class Ternary(Compressor):
    """Sends signs, which lack their offset from message number `signed_from` on."""

    signed_from: int = 1

    def init(self, x):
        return x.new_zeros((), dtype=torch.int64)

    def encode(self, v, state, noise):
        offset = (state + 1 < self.signed_from).long()
        return (v.abs().mean(0, keepdim=True), v.sign().long() + offset), state + 1

    def decode(self, message, noise, size):
        return (message[1] - 1) * message[0]

    def layout(self, size):
        return Field(1), Field(size, bits=2)


@dataclass(frozen=True)
class LongIntegers(Compressor):
    """Sends integers in a field of floats, which cannot hold them."""

    def encode(self, v, state, noise):
        return (v * 2**40).long() + 1, state

    def decode(self, message, noise, size):
        return (message - 1) / 2**40

    def layout(self, size):
        return Field(size)


def train(strategy, rounds=2, **options):
    torch.manual_seed(0)
    clients = [(torch.randn(20, 30), torch.randint(0, 3, (20,))) for _ in range(3)]
    return fedlocal.simulate(nn.Linear(30, 3), clients, strategy, rounds=rounds, **options)


@pytest.mark.parametrize("runtime", ["loop", "vmapped"])
@pytest.mark.parametrize("link", ["uplink", "downlink"])
def test_signed_codes_are_refused(link, runtime):
    with pytest.raises(HookError, match=f"{link}=Ternary in round 1: a compressor {OVERFLOW}"):
        train(replace(FEDAVG, **{link: ErrorFeedback(Ternary())}), runtime=runtime)


def test_signed_codes_are_refused_in_sums_and_without_a_barrier(monkeypatch):
    with pytest.raises(HookError, match=OVERFLOW):
        train(replace(strategies.async_local_sgd(0.1, 2), uplink=Ternary()))
    monkeypatch.setattr(running_sums, "MAX_STACK_ELEMENTS", 10)
    with pytest.raises(HookError, match=OVERFLOW):
        train(replace(FEDAVG, uplink=Ternary()))


def test_signed_codes_of_a_method_are_refused_in_any_round():
    with pytest.raises(ValueError, match=OVERFLOW):
        train(fedlocal.Method(lr=0.1, period=2), rounds=9, uplink=Ternary(signed_from=3))


def test_ranks_refuse_signed_codes_and_pass_those_of_a_diverged_update():
    sim = simulation(None, strategy=replace(FEDAVG, uplink=Ternary()))
    codes = torch.full((1, len(sim.start)), -1)
    with pytest.raises(FieldOverflowError, match=OVERFLOW):
        try_pack_losslessly(sim, (sim.start.new_ones(1, 1), codes), 1)
    assert try_pack_losslessly(sim, (sim.start.new_full((1, 1), nan), codes), 1) is None


@pytest.mark.parametrize(("first", "rounds", "found"), [(3, 9, 4), (5, 6, 6)])
def test_a_later_fault_shows_in_the_next_checked_round(first, rounds, found):
    with pytest.raises(HookError, match=f"uplink=Ternary in round {found}:"):
        train(replace(FEDAVG, uplink=Ternary(first)), rounds)


def test_integers_that_a_float_would_round_are_refused():
    with pytest.raises(HookError, match="changes when it is packed as its layout declares; give"):
        train(replace(FEDAVG, uplink=LongIntegers()))


def test_only_checked_rounds_of_a_users_compressor_read_the_messages(monkeypatch):
    seen = []
    monkeypatch.setattr(round_trip, "_check_round_trip", lambda *given: seen.append(given[1:3]))
    train(replace(FEDAVG, uplink=QSGD(), downlink=Ternary(99)), rounds=7)
    assert seen == [("downlink", index) for index in (0, 1, 3, 6)]


@dataclass(frozen=True)
class Scaled(Ternary):
    def encode(self, v, state, noise):
        scale = v.abs().amax(0, keepdim=True).clamp(min=1e-30)
        return (scale, (v / scale).round().long() + 1), state


@pytest.mark.filterwarnings("ignore")
def test_a_divergence_is_not_blamed_on_the_layout():
    result = train(replace(strategies.fedavg(3e38, 3), uplink=Scaled(), downlink=Scaled()))
    assert result.divergence


def test_a_message_is_packed_exactly_or_refused():
    rng = np.random.default_rng(0)
    kinds = torch.int8, torch.uint8, torch.int16, torch.int64, torch.float32
    refusals = 0
    for _ in range(300):
        bits = int(rng.integers(1, 18))
        low, high = rng.choice([0, 0, -1]), 2**bits + rng.choice([0, 0, 2**bits])
        codes = torch.from_numpy(rng.integers(low, high, 9)).to(kinds[rng.integers(len(kinds))])
        layout = Field(9, bits)
        try:
            data = pack(Header(0, 0), codes, layout, torch.float32)
        except FieldOverflowError:
            refusals += 1
            assert codes.min().item() < 0 or codes.max().item() >= 2**bits
        else:
            assert torch.equal(unpack(data, layout, torch.float32)[1].to(codes.dtype), codes)
    assert 50 < refusals < 250


@pytest.mark.parametrize(("loss", "scale"), [(nan, 1.0), (1.0, nan)])
def test_the_codes_of_a_diverged_sender_travel(loss, scale):
    message = torch.tensor([scale]), torch.tensor([-(2**63), 1])
    layout = Ternary().layout(2)
    data = pack(Header(0, 0, loss=loss), message, layout, torch.float32)
    assert unpack(data, layout, torch.float32)[1][1].tolist() == [0, 1]
