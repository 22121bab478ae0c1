"""The tables of methods say how each one was checked, and the README counts them."""

import re
from collections import Counter
from pathlib import Path

from tests.strategies_in_conf import NAMES

ROOT = Path(__file__).parents[2]
TABLES = "".join((ROOT / "docs" / page).read_text() for page in ("methods.md", "personal.md"))
ROWS = re.findall(r"^\| `(\w+)` \|.*\| (\S*) \|$", TABLES, re.M)


def test_every_method_says_once_how_it_was_checked():
    names = [name for name, _ in ROWS]
    assert len(names) == len({*names}) and not {*NAMES} - {*names}
    assert {checked for _, checked in ROWS} == {"code", "paper", "reading"}


def test_the_readme_has_the_counts_of_the_tables():
    counts = Counter(checked for _, checked in ROWS)
    readme = (ROOT / "README.md").read_text()
    assert f"It implements [{len(ROWS)} methods]" in readme
    assert (
        f"Of these methods, {counts['code']} were checked against the"
        f" authors' code, {counts['paper']} against the paper, and {counts['reading']} only against"
        " our own reading."
    ) in readme
