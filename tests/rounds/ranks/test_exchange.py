"""The form that ranks choose for a configuration, and the line on its simulated savings."""

from dataclasses import replace

import pytest

import strategies as s
from fedlocal import LabelFlip
from fedlocal.rounds.extensions.columns import DIAGNOSTIC_COLUMNS
from fedlocal.rounds.ranks.exchange import choose_rank_exchange, describe_simulated_savings
from fedlocal.slots.compress import TopK
from tests.support.problems import ragged
from tests.support.rounds import attacked_runs
from tests.support.runtime.rank_runs import COCOD, DOUBLE, FEDAVG, OVERLAP, FourBits
from tests.support.strategies_in_conf import strategy_of

pytestmark = pytest.mark.extended

HALF = replace(FEDAVG, uplink=TopK(0.5))
# A strategy, the options of a run with five clients, its exchange, and a part of its line.
CASES = [
    (FEDAVG, {}, ("sums", False), ""),
    (DOUBLE, {}, ("messages", False), ""),
    (HALF, {}, ("sums", False), "compression"),
    (HALF, {"participation": 0.6}, ("messages", False), ""),
    (replace(FEDAVG, uplink=FourBits()), {}, ("messages", False), ""),
    (replace(FEDAVG, downlink=TopK(0.1)), {}, ("sums", False), "compressed broadcast"),
    (s.ifca(0.1, 2, 3), {}, ("messages", False), ""),
    (COCOD, {}, ("sums", True), ""),
    (OVERLAP, {}, ("messages", True), ""),
    (COCOD, {"attack": LabelFlip(clients=[0])}, ("messages", False), "overlap (attack"),
    (DOUBLE, {"diagnostics": DIAGNOSTIC_COLUMNS}, ("states", False), "bit packing"),
    (s.async_local_sgd(0.1, 2), {}, ("states", False), "asynchrony"),
    (s.choco_sgd(0.1, 2), {}, ("messages", False), "neighbors"),
    (strategy_of("des_loc"), {}, ("sums", False), "optimizer states"),
    (strategy_of("moniqua"), {}, ("messages", False), "whole updates"),
]


def build_simulation(strategy, attack=None, participation=1.0, diagnostics=()):
    sim = attacked_runs.simulation(attack, strategy=strategy, participation=participation)
    return ragged.with_options(sim, diagnostics=diagnostics) if diagnostics else sim


@pytest.mark.parametrize(("strategy", "options", "expected", "saving"), CASES)
def test_the_exchange_and_its_notice(strategy, options, expected, saving):
    sim = build_simulation(strategy, **options)
    exchange = choose_rank_exchange(sim)
    assert exchange == expected
    line = describe_simulated_savings(sim, exchange, [])
    assert saving in line and bool(line) == bool(saving)
