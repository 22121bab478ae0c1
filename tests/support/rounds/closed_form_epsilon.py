"""Epsilon of Gaussian noise in closed form, without fedlocal and without dp-accounting."""

from math import exp, sqrt
from statistics import NormalDist

from scipy.optimize import brentq


def gaussian_epsilon(noise: float, releases: float, delta: float, moved: float = 1.0) -> float:
    """Of releases that one client moves by `moved`; Balle, Wang 2018, theorem 8."""
    far, normal = moved * sqrt(releases) / noise, NormalDist().cdf

    def excess(epsilon: float) -> float:
        tail = normal(-far / 2 - epsilon / far)
        return normal(far / 2 - epsilon / far) - (exp(epsilon) * tail if tail else 0.0) - delta

    return float(brentq(excess, 0, far**2 / 2 + 10 * far, xtol=1e-12))  # type: ignore[arg-type]
