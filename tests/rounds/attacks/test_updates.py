"""Each attack on updates beside six honest clients, as the papers' formulas give it."""

import numpy as np
import pytest

from fedlocal import ALIE, IPM, Gaussian, Mimic, MinMax, SignFlip
from tests.support.problems.least_squares import distance
from tests.support.rounds.known_updates import HONEST, MEAN, move, sent


def test_sign_flip():
    assert distance(sent(SignFlip, own=(1.0, 2.0)), (-1.0, -2.0)) < 1e-12
    assert distance(sent(lambda clients: SignFlip(clients, scale=3), own=(1, 2)), (-3, -6)) < 1e-12


@pytest.mark.parametrize(
    ("attack", "options", "row"),
    [
        (ALIE, {}, (0.7433, 1.4676)),
        # The formula of the paper for one attacker among seven.
        (ALIE, {"z": None}, MEAN),
        (ALIE, {"z": 0}, MEAN),
        (IPM, {}, (-0.1083, -0.2033)),
        (MinMax, {}, (0.7625, 1.4312)),
        (MinMax, {"direction": "deviation"}, (0.7278, 1.4418)),
        (MinMax, {"direction": "sign"}, MEAN - 0.5234),
    ],
)
def test_rows_made_from_the_honest_ones(attack, options, row):
    assert distance(sent(lambda clients: attack(clients, **options)), row) < 6e-5


def test_ipm_holds_the_mean():
    # Two attackers among eight: epsilon = 6 / 2.
    rows = np.vstack([HONEST, (5, 5), (6, 6)])
    assert distance(move(IPM((6, 7), epsilon=3), rows, rounds=3), (0, 0)) < 1e-14


@pytest.mark.parametrize("direction", ["unit", "deviation", "sign"])
def test_min_max_stays_within_the_honest_diameter(direction):
    rng = np.random.default_rng(0)
    for scale in (1.0, 1e-6):
        honest = rng.standard_normal((6, 2)) * scale + 1
        rows = np.vstack([honest, (0, 0)])
        row = 7 * move(MinMax((6,), direction=direction), rows) - honest.sum(0)
        between = np.linalg.norm(honest[:, None] - honest, axis=2).max()
        furthest = np.linalg.norm(row - honest, axis=1).max()
        # As far as allowed.
        assert abs(furthest / between - 1) < 1e-6


def test_gaussian_noise_is_new_in_each_round_and_for_each_client():
    equal = np.zeros((4, 1000))
    noise = Gaussian((0, 2), mean=3, std=0.5)
    one, two = (4 * move(noise, equal, rounds) for rounds in (1, 2))
    # The sum of two independent draws.
    assert abs(one.mean() - 6) < 0.1 and abs(one.std() - 0.5 * 2**0.5) < 0.05
    assert abs(np.corrcoef(one, two - one)[0, 1]) < 0.1


def power_iteration(rows, start):
    """The direction after one step of the power iteration on the honest rows' variance."""
    away = rows - rows.mean(0)
    step = away.T @ away @ start
    return step / np.linalg.norm(step)


def test_mimic_copies_the_client_that_reaches_furthest():
    # Whatever the random start, the two rows of the line's ends are the only candidates.
    line = np.array([(0.0, 0.0), (1.0, 1.0), (3.0, 3.0), (-2.0, -2.0)])
    direction = power_iteration(line, np.array([0.3, 0.9]))
    ends = {tuple(line[(sign * line @ direction).argmax()]) for sign in (1, -1)}
    copied = 5 * move(Mimic(clients=(4,)), np.vstack([line, (0, 0)])) - line.sum(0)
    assert min(distance(copied, end) for end in ends) < 1e-12


def test_mimic_stays_with_its_client():
    one = move(Mimic(clients=(6,)), np.vstack([HONEST, (0, 0)]))
    assert (
        distance(move(Mimic(clients=(6,)), np.vstack([HONEST, (0, 0)]), rounds=5), 5 * one) < 1e-9
    )


def test_mimic_is_harmless_where_clients_are_equal():
    equal = np.tile([(1.0, 2.0)], (5, 1))
    assert distance(move(Mimic(clients=(0, 3)), equal), move(None, equal)) == 0


@pytest.mark.extended
@pytest.mark.parametrize("attack", [SignFlip, Mimic, IPM])
def test_nothing_changes_before_the_first_round_of_the_attack(attack):
    rows = np.vstack([HONEST, (5.0, 5.0)])
    late = attack(clients=(6,), from_round=2)
    assert distance(move(late, rows, rounds=2), move(None, rows, rounds=2)) == 0
    assert distance(move(late, rows, rounds=3), move(None, rows, rounds=3)) > 0.1


@pytest.mark.extended
def test_no_attackers():
    assert distance(move(SignFlip(clients=()), HONEST), move(None, HONEST)) == 0
    assert distance(move(SignFlip(share=0), HONEST), move(None, HONEST)) == 0
