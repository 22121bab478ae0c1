"""Who is dishonest."""

import pytest

from fedlocal import ALIE, IPM, Backdoor, Gaussian, LabelFlip, Mimic, MinMax, SignFlip
from tests.support.rounds.known_updates import HONEST, move


def test_a_share_is_a_fixed_set_of_the_seed():
    few, more = (SignFlip(share=share).among(20, seed=1).clients for share in (0.2, 0.4))
    assert len(few) == 4 and len(more) == 8 and set(few) < set(more)
    assert SignFlip(share=0.2).among(20, seed=2).clients != few
    assert SignFlip().among(20, seed=1).clients == few
    # A share that rounds to nobody would be a run without an attack.
    assert len(SignFlip(share=0.01).among(20, seed=1).clients) == 1


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"clients": [6]}, r"attack.clients names client 6, and the clients are 0 to 5"),
        ({"clients": range(6)}, r"all 6 clients are Byzantine"),
        ({"clients": [1], "share": 0.2}, r"both specify the Byzantine clients; give one"),
        ({"clients": [-1]}, r"must be a whole number >= 0, got -1"),
        ({"share": 1}, r"attack.share must be in \[0, 1\), got 1"),
        ({"from_round": -1}, r"attack.from_round must be a whole number >= 0"),
        ({"scale": 0}, r"attack.scale must be positive"),
    ],
)
def test_bad_input(options, said):
    with pytest.raises(ValueError, match=said) as refusal:
        move(SignFlip(**options), HONEST)
    assert "\n" not in str(refusal.value)


@pytest.mark.parametrize(
    ("attack", "options", "said"),
    [
        (Mimic, {"warmup": 0}, r"attack.warmup must be a whole number >= 1, got 0"),
        (Gaussian, {"std": 0}, r"attack.std must be positive"),
        (ALIE, {"z": -1}, r"attack.z must be >= 0, got -1; null uses the value from the paper"),
        (IPM, {"epsilon": 0}, r"attack.epsilon must be positive"),
        (MinMax, {"direction": "up"}, r"must be unit, deviation, sign, got 'up'"),
        (LabelFlip, {"source": 1}, r"give both classes, or neither"),
        (Backdoor, {"triggers": 1.5}, r"attack.triggers must be in \(0, 1\], got 1.5"),
    ],
)
def test_bad_options(attack, options, said):
    with pytest.raises(ValueError, match=said):
        attack(**options)
