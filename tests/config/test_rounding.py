"""A range's residue of zero counts as 0, and real small values do not."""

import pytest
from hydra.core.override_parser.types import RangeSweep

from fedlocal.config.rounding import remove_float_noise
from tests.support.choices import sample

pytestmark = pytest.mark.extended


@pytest.mark.parametrize(
    "step",
    sample(
        [1e-5, 1e-4, 0.001, 0.01, 0.02, 0.05, 0.1, -0.1, 0.2, 0.3, 1.1],
        4,
        keep=["1e-05", "0.1", "-0.1", "1.1"],
    ),
)
def test_a_range_through_zero_has_a_zero(step):
    for count in range(1, 41):
        start = round(-count * step, 9)
        *_, residue = RangeSweep(start=start, stop=step / 2, step=step).range()
        assert remove_float_noise(residue) == 0, start


@pytest.mark.parametrize(
    "powers",
    [
        # Residues of binary rounding are near 1e-17, and those of decimal rounding near 1e-29.
        pytest.param((10, 13, 17, 18, 24, 28, 29, 30, 40), id="some"),
        pytest.param(range(10, 41), id="all", marks=pytest.mark.slow),
    ],
)
def test_small_values_stay(powers):
    decimals = [float(f"{digits}e-{power}") for digits in (1, 2.8) for power in powers]
    epsilons = [
        2.0**-52,
        2.220446049e-16,
        2.22044604925031e-16,
        2.0**-126,
        5e-324,
        10**-16.5,
        10**-29.5,
    ]
    assert [value for value in (*decimals, *epsilons) if remove_float_noise(value) != value] == []
