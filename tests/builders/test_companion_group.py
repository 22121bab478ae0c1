"""The group companion: own models beside a method take what the steps of its clients take."""

from dataclasses import replace

import pytest

import strategies
from fedlocal.builders.run import build
from strategies import diloco, local_only
from tests.support.slots.companions import run
from tests.support.strategies_in_conf import composed

pytestmark = pytest.mark.extended


def beside(line, companion):
    """The method of a command line with the group companion."""
    return build(composed(*line.split(), f"companion={companion}")).simulation.strategy


LOCAL_STEPS = {
    # Their momentum is the server's.
    "strategy=mime strategy.weight_decay=0.1": {"weight_decay": 0.1},
    "strategy=power_sgd": {},
    "strategy=bmuf strategy.local_momentum=0.9": {"momentum": 0.9},
    "strategy=overlap_local_sgd strategy.momentum=0.5": {},
    "strategy=fedsam strategy.momentum=0.5 strategy.weight_decay=0.1": {
        "momentum": 0.5,
        "weight_decay": 0.1,
    },
    "strategy=local_sgd strategy.momentum=0.9 strategy.average_shift=1": {"momentum": 0.9},
    "strategy=slowmo strategy.momentum=0.9 companion.momentum=0.3": {"momentum": 0.3},
}


@pytest.mark.each_value
@pytest.mark.parametrize("companion", ["ditto", "apfl"])
@pytest.mark.parametrize("line", LOCAL_STEPS)
def test_own_models_beside_a_method_take_the_steps_of_its_clients(line, companion):
    expected = getattr(strategies, companion)(**LOCAL_STEPS[line]).companion
    assert beside(line, companion).companion == expected


@pytest.mark.parametrize("alone", [("ditto", "companion.pull=0"), ("apfl", "companion.alpha=1")])
def test_own_models_beside_diloco_take_steps_of_adamw(alone):
    own = run(beside(f"strategy=diloco strategy.lr=0.05 {alone[1]}", alone[0])).history[-1]
    adamw = replace(diloco(0.05, 10).inner, buffers="reset")
    clients = replace(local_only(0.05, 10), inner=adamw)
    assert own["client_loss_mean"] == pytest.approx(run(clients).history[-1]["client_loss_mean"])
