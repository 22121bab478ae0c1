"""A deployed run names the savings that are only simulated."""

import re

import pytest

from fedlocal.builders.run import build
from fedlocal.flower.server.run_start import describe_simulation_only_savings
from fedlocal.settings.compose import compose

pytestmark = pytest.mark.extended

SAVINGS = {
    "double_compression": "",
    "des_loc": "",
    "overlap_local_sgd": "overlap",
    "streaming_diloco strategy.delay=1": "overlap",
    "fedbuff": "asynchrony",
    "ad_psgd": "sending only to neighbors, asynchrony",
    "sgp": "sending only to neighbors",
    "squarm_sgd": "sending only to neighbors, receiving compressed messages",
    "moniqua": r"the smaller traffic of mixing=\w+, sending only to neighbors",
    "beer strategy.on_clients=true": "sending only to neighbors, receiving compressed messages",
    "hierarchical_fedavg": "regions",
    "local_only": "rounds without messages",
    "fedavg deadline=drop": "not waiting for stragglers",
    "decoupled_diloco": "overlap, not waiting for stragglers",
}


@pytest.mark.parametrize("strategy", SAVINGS)
def test_each_kind_of_saving_is_named(strategy):
    sim = build(compose(f"dataset=synthetic strategy={strategy}").cfg).strategy_simulation
    savings = describe_simulation_only_savings(sim).partition(": ")[2]
    assert re.fullmatch(SAVINGS[strategy], re.sub(r" \(.*?\)", "", savings))


def test_one_line_precedes_the_first_message(lab, caplog):
    lab.use_only("north", "south")
    before = []
    lab.events[0] = lambda: before.extend(caplog.messages)
    lab.run("strategy=cocod_sgd rounds=2")
    line = (
        "in a deployment, these savings exist only on the simulated clock: overlap (sites send"
        " after their local steps)"
    )
    assert line in before and caplog.messages.count(line) == 1
