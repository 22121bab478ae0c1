"""Fixed-point numbers against Python's exact integers."""

from fractions import Fraction

import numpy as np
import pytest

from fedlocal.flower.secure import masks as fixed

pytestmark = pytest.mark.parametrize("words", [1, 2])


def integers(numbers):
    return [sum(word << 64 * at for at, word in enumerate(one)) for one in numbers.T.tolist()]


def test_values_are_rounded_to_the_nearest_step(words):
    rng, edge = np.random.default_rng(0), np.nextafter(fixed.compute_magnitude_bound(words), 0)
    values = rng.uniform(-1, 1, 500) * edge * 2.0 ** -rng.integers(0, 140, 500)
    values = np.concatenate([values, [0, -0.0, edge, -edge, -(2.0**-16), -5e-324]])
    exact = [round(Fraction(value) * 2 ** (40 * words)) for value in values]
    numbers = fixed.encode(values, words)
    assert integers(numbers) == [one % 2 ** (64 * words) for one in exact]
    assert fixed.decode(numbers).tolist() == [one / 2 ** (40 * words) for one in exact]


def test_sums_carry_and_wrap(words):
    corners = np.array([0, 1, 2**63 - 1, 2**63, 2**64 - 1], np.uint64)
    first, second = np.random.default_rng(0).choice(corners, (2, words, 3000))
    for operation, sign in ((fixed.add, 1), (fixed.subtract, -1)):
        operation(total := first.copy(), second)
        pairs = zip(integers(first), integers(second), strict=True)
        assert integers(total) == [(a + sign * b) % 2 ** (64 * words) for a, b in pairs]


@pytest.mark.parametrize("factor", [1, -1, np.nan, np.inf, -np.inf])
def test_numbers_that_could_wrap_are_refused(words, factor):
    with pytest.raises(OverflowError):
        fixed.check_range(np.array([0, factor * fixed.compute_magnitude_bound(words), 1]), words)
