"""Every method with every attack: it runs and is hurt, or is refused by name."""

import re
from dataclasses import replace

import pytest

from fedlocal import ALIE, IPM, Gaussian, LabelFlip, Mimic, MinMax, SignFlip
from tests.support.choices import sample
from tests.support.rounds.attacked_runs import simulation
from tests.support.runs import final, largest_difference
from tests.support.slots.mixing_rules import RULES
from tests.support.strategies_in_conf import one_of_each, strategy_of

pytestmark = pytest.mark.extended

# One that reads nothing of others, one that does, one on data.
FEW = [SignFlip((1, 3)), Mimic((1, 3)), LabelFlip((1, 3))]
OTHERS = [Gaussian((1, 3), std=0.1), ALIE((1, 3)), IPM((1, 3)), MinMax((1, 3))]
REFUSAL = r"attack=\w+ needs: .+; (mixing|uplink|timing)=.+ breaks that\. Use attack=label_flip"


@pytest.mark.parametrize(
    "name",
    sample(
        one_of_each("mixing", "uplink"), 8, keep=["muloco", "fedbuff", "flora", "sgp", "sign_sgd"]
    ),
)
@pytest.mark.parametrize("attacks", [FEW, pytest.param(OTHERS, marks=pytest.mark.slow)], ids=len)
def test_attacks(name, attacks):
    strategy = strategy_of(name)
    share = 1.0 if strategy.needs_everyone else 0.8
    honest = final(simulation(None, strategy=strategy, participation=share, rounds=2))
    for attack in attacks:
        try:
            sim = simulation(attack, strategy=strategy, participation=share, rounds=2)
        except ValueError as refusal:
            assert re.match(REFUSAL, str(refusal)), (attack, refusal)
            assert not isinstance(attack, LabelFlip)
            continue
        end = final(sim)
        assert bool(end.server.anchor.isfinite().all()), attack
        assert largest_difference(end, honest) > 1e-6, attack


@pytest.mark.each_value
@pytest.mark.parametrize("name", ["local_sgd", pytest.param("scaffold", marks=pytest.mark.slow)])
@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("attack", FEW + OTHERS, ids=lambda attack: type(attack).__name__)
def test_every_attack_meets_every_rule(attack, rule, name):
    strategy = strategy_of(name).beside(replace(RULES[rule], f=None), None)
    given = {"strategy": strategy, "participation": 1.0, "rounds": 2}
    attack = replace(attack, clients=(1,))
    if rule == "bulyan":
        with pytest.raises(ValueError, match=r"^Bulyan tolerates 0 .* and the attack has 1"):
            simulation(attack, **given)
    else:
        assert bool(final(simulation(attack, **given)).server.anchor.isfinite().all())
