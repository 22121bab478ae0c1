"""Every strategy takes the losses that read what a client knows, or refuses them by name."""

from itertools import cycle, product

import pytest

from fedlocal import MOON, FedDecorr, FedLC, FedNTD, FedRS, Vmapped
from tests.support.choices import sample
from tests.support.problems.ragged import simulation
from tests.support.runs import final, largest_difference
from tests.support.strategies_in_conf import NAMES, strategy_of

pytestmark = pytest.mark.extended

LOSSES = {"moon": MOON, "fedntd": FedNTD, "fedlc": FedLC, "fedrs": FedRS, "feddecorr": FedDecorr}
ONE_EACH = [*zip(NAMES, cycle(LOSSES), strict=False)]
# These reach code of their own, and one of them is refused.
KEPT = [
    "apfl-moon",
    "moniqua-fedlc",
    "sgp-fedrs",
    "fedala-fedlc",
    "fedproto-moon",
    "streaming_diloco-fedntd",
    "mime-feddecorr",
    "des_loc-feddecorr",
]
OTHERS = [pair for pair in product(NAMES, LOSSES) if pair not in ONE_EACH]


@pytest.mark.parametrize(
    ("strategy", "loss"),
    [
        *sample(ONE_EACH, len(ONE_EACH), keep=KEPT),
        *(pytest.param(*pair, marks=pytest.mark.slow) for pair in OTHERS),
    ],
)
def test_strategies_and_losses(strategy, loss):
    method, given = strategy_of(strategy), {"rounds": 2, "loss": LOSSES[loss]()}
    if method.correction.needs_gradient_exchange:
        with pytest.raises(ValueError, match=f"loss={LOSSES[loss].__name__} reads client context"):
            simulation(method, **given)
        return
    ends = [final(simulation(method, runtime, **given)) for runtime in (None, Vmapped())]
    assert largest_difference(*ends) < 1e-12
