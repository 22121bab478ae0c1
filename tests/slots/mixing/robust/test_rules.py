"""Robust rules on given rows: examples by hand, limits, laws, and what breaks them."""

import numpy as np
import pytest
import torch
from scipy.optimize import minimize, root

from fedlocal.slots.mixing import (
    Bucketing,
    Bulyan,
    CenteredClipping,
    FLTrust,
    GeometricMedian,
    Krum,
    Median,
    MultiKrum,
    NearestNeighbourMixing,
    NormBound,
    TrimmedMean,
)
from fedlocal.slots.mixing.robust.statistics import (
    COLUMNS_PER_BLOCK,
    compute_distances,
    compute_squared_distances,
    trimmed_mean,
    weighted_median,
)
from tests.support.problems.least_squares import distance
from tests.support.slots.mixing_rows import ROWS, info, result

MEAN = (2.2143, 0.8857)
NNM = NearestNeighbourMixing()
BY_HAND = [
    (Median(), (1.1, 2.0)),
    (TrimmedMean(1), (1.14, 1.92)),
    (TrimmedMean(0), MEAN),
    (TrimmedMean(3), (1.1, 2.0)),
    (TrimmedMean(), (1.1, 2.0)),
    (GeometricMedian(), (1.1341, 1.9408)),
    (GeometricMedian(smoothing=1e9), MEAN),
    (GeometricMedian(smoothing=1e9, iterations=1), MEAN),
    (Krum(1), (1.0, 2.0)),
    (MultiKrum(1), (1.0833, 2.0333)),
    (MultiKrum(1, m=1), (1.0, 2.0)),
    (MultiKrum(1, m=7), MEAN),
    (Bulyan(1), (1.1, 2.1333)),
    (Bulyan(0), MEAN),
    (CenteredClipping(tau=1, iterations=1), (0.5249, 0.6703)),
    (CenteredClipping(tau=1), (1.1665, 1.7997)),
    (CenteredClipping(tau=1e9, iterations=1), MEAN),
    (NormBound(norm=3), (1.2852, 1.5051)),
    (NormBound(norm=1e9), MEAN),
    (TrimmedMean(1, before=(NNM,)), (1.0833, 2.0333)),
    (TrimmedMean(0, before=(NNM,)), MEAN),
    (Median(before=(Bucketing(1),)), (1.1, 2.0)),
    (Median(before=(Bucketing(7),)), MEAN),
    (TrimmedMean(0, before=(Bucketing(2),)), MEAN),
]
RULES = [
    Median(),
    TrimmedMean(1),
    GeometricMedian(),
    Krum(1),
    Krum(1, power=4),
    MultiKrum(1),
    Bulyan(1),
    CenteredClipping(),
    NormBound(),
    TrimmedMean(1, before=(NNM,)),
]
# Their result is the honest row itself; the others come near to it.
EXACT = [Median(), TrimmedMean(2), Krum(2), MultiKrum(2), Median(2, before=(NNM,))]


def name(value):
    return str(value)


@pytest.mark.parametrize(("rule", "expected"), BY_HAND, ids=name)
def test_by_hand(rule, expected):
    np.testing.assert_allclose(result(rule), expected, atol=6e-5)


def test_steps_of_the_geometric_median_from_the_mean():
    mean, equal = ROWS.mean(0), torch.full((7,), 1 / 7, dtype=torch.float64)
    for steps, expected in ((1, (1.3135, 1.7702)), (3, (1.1678, 1.8930))):
        after = GeometricMedian(iterations=steps).approach(mean, ROWS, equal)
        np.testing.assert_allclose(after, expected, atol=6e-5)


def test_scores_and_selections():
    scores = [0.84, 0.92, 1.25, 1.38, 2.29, 1.61, 491.91]
    np.testing.assert_allclose(Krum(1).scores(ROWS), scores, atol=6e-3)
    assert Bulyan(1).selected(ROWS, 1) == [0, 1, 5, 2, 3]


def test_fourth_powers_of_distances():
    """Four nearest of row 0: 0.08, 0.13, 0.26, 0.37, whose squares are added."""
    apart = ((ROWS[0] - ROWS) ** 2).sum(1).sort().values[1:5]
    np.testing.assert_allclose(Krum(1, power=4).scores(ROWS)[0], (apart**2).sum())


def test_weights():
    """A last row that counts three times, by a third of the weight on either side."""
    weights = torch.tensor([1, 1, 1, 1, 1, 1, 3.0])
    np.testing.assert_allclose(weighted_median(ROWS, weights), (1.2, 1.8))
    np.testing.assert_allclose(trimmed_mean(ROWS, weights, 1 / 3), (1.2667, 1.7333), atol=6e-5)
    twice = torch.cat([ROWS, ROWS[-1:], ROWS[-1:]])
    for rule in (Median(), GeometricMedian(), NormBound(norm=3), CenteredClipping(tau=1)):
        np.testing.assert_allclose(result(rule, ROWS, weights), result(rule, twice), atol=1e-4)
    chosen = result(MultiKrum(1, m=2), ROWS, torch.tensor([3, 1, 1, 1, 1, 1, 1.0]))
    np.testing.assert_allclose(chosen, (1.05, 1.95))


def smallest_sum(points, weights):
    """The geometric median by the condition that the unit vectors to all points cancel out."""
    centre = np.median(points, axis=0)
    scale = np.median(np.linalg.norm(points - centre, axis=1)) or np.ptp(points)
    points = (points - centre) / scale

    def pull(place, among):
        away = points[among] - place
        return (weights[among] / np.linalg.norm(away, axis=1)) @ away

    for place in points:
        here = (points == place).all(axis=1)
        if np.linalg.norm(pull(place, ~here)) <= weights[here].sum():
            return centre + scale * place
    begin = minimize(
        lambda x: weights @ np.linalg.norm(points - x, axis=1),
        np.linspace(0.1, 0.2, len(centre)),
        jac=lambda x: -pull(x, slice(None)),
    )
    found = root(pull, begin.x, args=(slice(None),), tol=1e-14)
    assert np.linalg.norm(found.fun) < 1e-9
    return centre + scale * found.x


RNG = np.random.default_rng(4)
CLOUDS = {
    "plane": lambda: RNG.normal(size=(7, 2)),
    "space": lambda: RNG.normal(size=(6, 3)),
    "more dimensions than points": lambda: RNG.normal(size=(5, 12)),
    "line": lambda: 3 + RNG.normal(size=(7, 1)),
    "oblique line": lambda: RNG.normal(size=(7, 1)) * [[1.0, -2.0, 0.5]],
    "nearly a line": lambda: RNG.normal(size=(7, 1)) * [[1.0, -2.0]] + RNG.normal(size=(7, 2)) / 99,
    "two alike": lambda: RNG.normal(size=(6, 2))[[0, 0, 1, 2, 3, 4, 5]],
    "most at one point": lambda: RNG.normal(size=(4, 3))[[0, 0, 0, 0, 1, 2, 3]],
    "lattice": lambda: RNG.integers(0, 3, size=(7, 2)).astype(float),
    "far liars": lambda: np.append(RNG.normal(size=(6, 2)), [[1e6, 1e7], [-1e7, 3e6]], axis=0),
    "huge": lambda: 1e30 * RNG.normal(size=(7, 2)),
    "tiny": lambda: 1e-20 * RNG.normal(size=(7, 2)),
}


@pytest.mark.extended
@pytest.mark.parametrize("name", CLOUDS)
def test_the_geometric_median_has_the_smallest_sum_of_distances(name):
    for _ in range(8):
        points = CLOUDS[name]()
        weights = RNG.uniform(0.5, 2, len(points))
        found = result(GeometricMedian(), torch.from_numpy(points), torch.from_numpy(weights))
        expected = smallest_sum(points, weights)
        usual = np.median(np.linalg.norm(points - expected, axis=1)) or np.ptp(points)
        assert np.linalg.norm(found.numpy() - expected) < 1e-7 * usual


def test_the_geometric_median_in_the_middle_and_without_a_finite_row():
    rows = torch.tensor([[0.0, 4.0], [2.0, 0.0]], dtype=torch.float64)
    assert result(GeometricMedian(), rows).tolist() == [1.0, 2.0]
    assert result(GeometricMedian(), rows[:1]).tolist() == [0.0, 4.0]
    lost = torch.cat([ROWS, torch.full((1, 2), torch.inf)])
    assert distance(result(GeometricMedian(), lost), result(GeometricMedian())) < 1e-9
    wide = torch.cat([lost, lost], dim=1).repeat(1, 3)
    assert distance(result(GeometricMedian(), wide)[:2], result(GeometricMedian())) < 1e-7


def test_few_steps_of_weiszfeld_leave_a_row_at_which_they_begin():
    """The coordinate-wise median is the first row, and each is the median of so many others."""
    rows = torch.tensor([[0, 0], [10, 0.1], [10, -0.1], [-0.1, 10], [-0.1, -10]])
    for rule in (GeometricMedian(), GeometricMedian(iterations=50)):
        np.testing.assert_allclose(result(rule, rows.double()), (5.67, 0), atol=5e-3)


def test_groups_in_the_given_order():
    equal = torch.full((7,), 1 / 7, dtype=torch.float64)
    means, weights = Bucketing(2).means(ROWS, equal, torch.arange(7))
    np.testing.assert_allclose(weights, [2 / 7, 2 / 7, 2 / 7, 1 / 7])
    np.testing.assert_allclose(result(Median(), means), (1.125, 1.95))


def test_groups_are_drawn_in_every_round_and_the_same_again():
    def drawn(t):
        return result(Median(before=(Bucketing(2),)), round_index=t)

    assert torch.equal(drawn(0), drawn(0))
    assert len({tuple(drawn(t).tolist()) for t in range(5)}) > 1


@pytest.mark.parametrize("rule", RULES, ids=name)
def test_the_order_of_clients_does_not_matter(rule):
    order = torch.randperm(7, generator=torch.Generator().manual_seed(0))
    np.testing.assert_allclose(result(rule, ROWS[order]), result(rule), atol=1e-6)


@pytest.mark.parametrize("rule", RULES, ids=name)
def test_moved_rows_move_the_result(rule):
    """Not where lengths count, which are measured from the server's model."""
    move = torch.tensor([3.0, -40.0], dtype=torch.float64)
    moved = torch.allclose(result(rule, ROWS + move), result(rule) + move, atol=1e-4)
    assert moved == (not isinstance(rule, CenteredClipping | NormBound))


@pytest.mark.parametrize("rule", RULES, ids=name)
def test_equal_rows_and_a_single_one(rule):
    for count in (1, 2, 9):
        rows = ROWS[:1].expand(count, 2)
        free = type(rule)() if count < 7 else rule
        np.testing.assert_allclose(result(free, rows), rows[0], atol=1e-12)


@pytest.mark.parametrize("rule", [*EXACT, Bulyan(2)], ids=name)
@pytest.mark.parametrize("size", [1e-3, 1.0, 1e20])
def test_liars_do_not_change_what_the_others_agree_on(rule, size):
    rng = torch.Generator().manual_seed(1)
    lies = size * torch.randn(2, 5, generator=rng)
    rows = torch.cat([lies, torch.arange(5.0).expand(9, 5)])
    np.testing.assert_allclose(result(rule, rows), rows[-1], atol=1e-6)


@pytest.mark.parametrize("rule", [*RULES, Median(before=(Bucketing(2),))], ids=name)
def test_what_it_stands_and_what_not(rule):
    """Far rows leave the result near the honest ones up to the stated number, and move it at half.

    Only their number counts, and not how far they are.
    """
    rng = torch.Generator().manual_seed(2)
    rows = torch.randn(11, 4, generator=rng, dtype=torch.float64)
    rule = type(rule)(before=rule.before)

    def moved(liars, far):
        lying = rows.clone()
        lying[:liars] = far
        return float(result(rule, lying).norm())

    most = rule.stands(11)
    grouped = rule.before == (Bucketing(2),)
    assert most == {Bulyan: 2, Krum: 4, MultiKrum: 4}.get(type(rule), 2 if grouped else 5)
    if isinstance(rule, CenteredClipping):
        # It bounds what a row moves in a round, by tau for each iteration.
        assert moved(most, 1e9) < 3 * 10 * most / 11 + 4
    else:
        assert moved(most, 1e9) < 12
        assert moved(8, 1e9) > 1e6 or isinstance(rule, Krum)


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("rule", [Median, TrimmedMean, GeometricMedian, Krum, MultiKrum, Bulyan])
@pytest.mark.parametrize("size", [2, 3])
def test_groups_of_unequal_size_stand_as_many(rule, size):
    rng = torch.Generator().manual_seed(3)
    for clients in range(4, 22):
        grouped = rule(before=(Bucketing(size),))
        for f in {1, grouped.stands(clients)} if grouped.stands(clients) else ():
            rows = torch.randn(clients, 3, generator=rng, dtype=torch.float64)
            rows[:f] = 1e9
            for told in (f, None):
                given = rule(told, before=(Bucketing(size),))
                assert all(result(given, rows, round_index=t).norm() < 12 for t in range(4))


def test_few_distances_are_exact_far_from_zero():
    """Rows that differ in the fourth digit, in float32."""
    rows = 1000 + 0.1 * ROWS.float()
    assert Krum(1).scores(rows).argmin() == 0


def test_distances_of_long_rows_that_are_nearly_equal():
    """Wider than a block, in float32, with a liar of length 1e18."""
    rng = torch.Generator().manual_seed(3)
    rows = 1000 + 0.01 * torch.randn(5, 2 * COLUMNS_PER_BLOCK + 3, generator=rng)
    rows[4] = 1e16
    exact = rows.double().numpy()
    between = ((exact[:, None] - exact) ** 2).sum(2)
    np.testing.assert_allclose(compute_squared_distances(rows), between, rtol=1e-12)
    np.testing.assert_allclose(compute_distances(rows[1], rows), between[1] ** 0.5, rtol=1e-5)


def test_clipping_starts_at_the_last_result():
    rule = CenteredClipping(tau=1, iterations=1)
    _, state = rule.rule(rule.init(ROWS[0], 7), ROWS, info(ROWS))
    again, _ = rule.rule(state, ROWS, info(ROWS))
    centre = np.array([0.5249, 0.6703])
    apart = ROWS.numpy() - centre
    short = np.minimum(1, 1 / np.linalg.norm(apart, axis=1, keepdims=True))
    np.testing.assert_allclose(again, centre + (apart * short).mean(0), atol=1e-4)


def test_the_unit_of_clipping_is_that_of_a_gradient():
    """Steps of a tenth: changes, and the distance that counts, are a tenth as long."""
    rule, there = CenteredClipping(tau=1), info(ROWS)
    short = there._replace(step_sums=0.1 * there.step_sums)
    moved, _ = rule.rule(rule.init(ROWS[0], 7), 0.1 * ROWS, short)
    np.testing.assert_allclose(moved, 0.1 * result(rule))


@pytest.mark.parametrize(
    ("make", "options", "said"),
    [
        (Krum, {"f": -1}, "f must be a whole number >= 0, got -1"),
        (Krum, {"power": 3}, "power must be 2, as in the paper, or 4, got 3"),
        (Bulyan, {"weights": "examples"}, "Bulyan does not support weights, got weights=examples"),
        (Median, {"weights": "size"}, "must be uniform, examples or batch_size, got 'size'"),
        (Median, {"before": ["bucketting"]}, r"got 'bucketting' \(did you mean bucketing\?\)"),
        (Median, {"before": ["bucketing:0"]}, "the size of bucketing must be a whole number"),
        (NormBound, {"norm": 0}, "norm must be"),
    ],
)
def test_refusals(make, options, said):
    with pytest.raises(ValueError, match=said) as refused:
        make(**options)
    assert "\n" not in str(refused.value)


def test_trust_in_the_direction_of_the_server():
    own = torch.tensor([1.0, 2.0], dtype=torch.float64)
    there = info(ROWS)._replace(own=own)

    def trusted(rows):
        return FLTrust().result((), rows, there)[0]

    np.testing.assert_allclose(trusted(ROWS), (1.0588, 1.9556), atol=6e-5)
    np.testing.assert_allclose(trusted(own.expand(7, 2)), own)
    np.testing.assert_allclose(trusted(9 * own.expand(7, 2)), own)
    np.testing.assert_allclose(trusted(-own.expand(7, 2)), (0, 0))
    np.testing.assert_allclose(trusted(torch.zeros_like(ROWS)), (0, 0))
    still = FLTrust().result((), ROWS, there._replace(own=torch.zeros_like(own)))[0]
    np.testing.assert_allclose(still, (0, 0))
