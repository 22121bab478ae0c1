from functools import partial

import pytest

from fedlocal.builders.components import build_configured_strategy
from tests.oracles.chunks import by_tensor, statistical
from tests.oracles.low_communication import compressed_diloco, muon
from tests.support.equal_weights import muloco
from tests.support.problems.least_squares import RUNTIMES, distance, simulate, two_layers
from tests.support.strategies_in_conf import composed

pytestmark = pytest.mark.extended

PROBLEM, SHAPES = two_layers(), [(3, 7), (1, 3)]


@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize(("beta", "mu", "nesterov"), [(0.9, 0.9, False), (0.5, 0.7, True)])
def test_follows_the_paper(runtime, beta, mu, nesterov):
    strategy = muloco(0.03, 4, 0.6, 0.8, beta, momentum=mu, nesterov=nesterov, weight_decay=0.2)
    result = simulate(PROBLEM, strategy, 6, runtime=runtime)
    clients = PROBLEM.gradients, PROBLEM.start, 6, 4, 0.03, 0.2, partial(muon, SHAPES, mu, nesterov)
    x = compressed_diloco(*clients, partial(by_tensor, statistical, shapes=SHAPES), beta, 0.6, 0.8)
    assert distance(result.params, x) < 1e-12


def test_without_loss_it_is_diloco_with_muon_inside():
    both = "H=3", "uplink=identity", "strategy.decayed=matrices", "strategy.weights=examples"
    ours = "strategy=muloco strategy.momentum=0.95 strategy.nesterov=true strategy.exclude=['1']"
    one, other = (
        simulate(PROBLEM, build_configured_strategy(composed(*words.split(), *both)), 4).params
        for words in (ours, "strategy=diloco inner=muon inner.exclude=['1']")
    )
    assert distance(one, other) == 0


def test_the_command_line_has_its_defaults():
    assert build_configured_strategy(composed("strategy=muloco", "H=30")) == muloco(weights=None)
