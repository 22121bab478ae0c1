"""The selection of tests: samples of families, and the first tier."""

from tests.choices import sample
from tests.tiers import DEFAULT, FIRST_TIER


def by_default(values):
    return {value for value in sample(values, 4) if isinstance(value, str)}


def test_a_sample_depends_on_names_and_not_on_positions():
    names = [f"method_{number}" for number in range(30)]
    chosen = by_default(names)
    assert len(chosen) == 8 and by_default(reversed(names)) == chosen
    assert len(chosen - by_default(["another", *names])) <= 1


def test_the_first_tier_names_existing_paths(pytestconfig):
    assert all(any(pytestconfig.rootpath.glob(f"{start}*")) for start in FIRST_TIER)
    assert DEFAULT in pytestconfig.getini("addopts")
