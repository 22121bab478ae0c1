"""Only fedlocal/migrations knows earlier releases, and stored names survive a move of a module."""

import re
from collections import Counter

import pytest

from fedlocal.migrations.rules import COMMITS, RULES
from fedlocal.runs.resume import _MEETS_RULE
from tests.released.surface import tuples_of
from tests.support.paths import ROOT

MENTION = re.compile(
    r"\b(?:versions?|releases?|fedlocal)\s+(?:before\s+|up\s+to\s+|of\s+)?0\.\d+\b(?!\.\d)"
    r"|\b(?:before|since|up\s+to)\s+0\.(?:[1-9]|1\d),"
    r"|\b0\.\d+\s+(?:and|or)\s+(?:earlier|later)\b"
    r"|\b(?:earlier|older)\s+(?:fedlocal\s+)?(?:releases?|versions?)\b"
    r"|\bformat\s+[1-7]\b(?![\":])|(?<![a-z])legacy_(?!rng|tf32)",
    re.IGNORECASE,
)
UPGRADING = ROOT / "docs/reference/upgrading.md"


def list_mentions(*patterns):
    paths = (path for pattern in patterns for path in ROOT.glob(pattern))
    return {
        path.relative_to(ROOT).as_posix(): found[0]
        for path in paths
        if (found := MENTION.search(path.read_text(encoding="utf-8")))
    }


@pytest.mark.extended
def test_no_other_code_mentions_an_earlier_release():
    packages = "fedlocal", "strategies", "partitions", "hydra_plugins"
    found = list_mentions(*(f"{name}/**/*.py" for name in packages), "conf/**/*.yaml")
    assert "fedlocal/migrations/rules.py" in found
    assert {k: v for k, v in found.items() if not k.startswith("fedlocal/migrations/")} == {}


def test_only_the_pages_on_upgrading_and_resuming_describe_earlier_releases():
    found = list_mentions("README.md", "SECURITY.md", "docs/**/*.md")
    # The contributors' pages state the promises.
    exempt = "docs/contributing/", "docs/reference/upgrading.md", "docs/reference/resume.md"
    assert {page: words for page, words in found.items() if not page.startswith(exempt)} == {}


def test_the_page_on_upgrading_lists_every_rule_and_release():
    page = UPGRADING.read_text(encoding="utf-8")
    rows = re.findall(r"(?m)^\| `(\w+)` \| 0\.(\d+) \|", page)
    assert {name: (0, int(minor)) for name, minor in rows} == {
        name: rule.corrected_in for name, rule in RULES.items()
    }
    assert all(commit in page for commits in COMMITS.values() for commit in commits.split(" or "))


def test_every_rule_that_a_built_run_shows_has_its_test():
    assert {name for name, rule in RULES.items() if rule.evidence == "run"} == _MEETS_RULE.keys()


@pytest.mark.extended
def test_named_tuples_have_unique_names_because_files_store_no_module():
    names = [name for name in tuples_of(ROOT) if name.startswith("fedlocal.")]
    counts = Counter(name.rpartition(".")[2] for name in names)
    assert [name for name, count in counts.items() if count > 1] == []
