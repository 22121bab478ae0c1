"""The selection of tests: samples of families, and the first tier."""

from types import SimpleNamespace

import pytest

from tests.support.choices import sample
from tests.tiers import DEFAULT, FIRST_TIER, ONLY_INTEGRATION, ONLY_SECOND_TIER, check_marks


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


def test_ci_uses_the_expressions_for_which_fewer_files_are_collected(pytestconfig):
    script = (pytestconfig.rootpath / ".ci/run").read_text()
    assert f'-m "{ONLY_SECOND_TIER}"' in script and f'-m "{ONLY_INTEGRATION}"' in script


def test_a_mark_from_another_file_is_refused(tmp_path):
    (path := tmp_path / "test_a.py").write_text("from tests.marks import pytestmark")
    item = SimpleNamespace(path=path, nodeid="a", get_closest_marker="integration".__eq__)
    with pytest.raises(pytest.UsageError, match="a: write pytest"):
        check_marks([item])
