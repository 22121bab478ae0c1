"""A range's residue of zero counts as 0, and real small values do not."""

import pytest
from hydra.core.override_parser.types import RangeSweep

from fedlocal.config.rounding import remove_float_noise


@pytest.mark.parametrize("step", [1e-5, 1e-4, 0.001, 0.01, 0.02, 0.05, 0.1, -0.1, 0.2, 0.3, 1.1])
def test_a_range_through_zero_has_a_zero(step):
    for count in range(1, 41):
        start = round(-count * step, 9)
        *_, residue = RangeSweep(start=start, stop=step / 2, step=step).range()
        assert remove_float_noise(residue) == 0, start


def test_small_values_stay():
    decimals = [float(f"{digits}e-{power}") for digits in (1, 2.8) for power in range(10, 41)]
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
