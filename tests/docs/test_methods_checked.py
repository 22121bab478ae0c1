"""The grades of the methods agree with their evidence, and the manual counts them."""

import re
from collections import Counter

from tests.support.source_results import (
    CASES,
    GAPS,
    ROOT,
    STORED,
    get_method,
    read_evidence,
    read_table,
)
from tests.support.strategies_in_conf import NAMES, OF_FEDOPT

PAGES = ("reference/methods.md", "methods/personal.md")
TABLES = "".join((ROOT / "docs" / page).read_text() for page in PAGES)
ROWS = re.findall(r"^\| `(\w+)` \|.*\| (\S*) \|$", TABLES, re.M)
# A method has the first grade for which there is evidence.
GRADES = ["differs", "code", "independent", "composed", "transcribed", "paper", "reading"]
# Comparisons that left no stored weights.
UNSTORED = {
    "differs": "demo ef21 ef21_bc fedams sparse_loco",
    "code": (
        "async_diloco beer choco_sgd ditto ef_sign_sgd fedacg fedala feddecorr"
        " feddyn fedexp fedlesam fednova fedntd fedproto fedprox fedrs fedsmoo fedspeed flex_lora"
        " flora halos hierarchical_fedavg mifa moon muloco noloco pfedme qffl qg_dsgdm relay_sgd"
        " scaffnew sign_sgd sparta"
    ),
    "paper": "decoupled_diloco des_loc local_adam scaffold",
}


def test_every_method_says_once_how_it_was_checked():
    names = [name for name, _ in ROWS]
    assert len(names) == len({*names}) and not {*NAMES} - {*names}
    assert {checked for _, checked in ROWS} == {*GRADES}
    assert re.findall(r"^- `(\w+)`: ", TABLES, re.M) == GRADES


def test_every_grade_follows_from_the_evidence():
    found = {name: ["reading"] for name, _ in ROWS}
    for one in read_evidence():
        found["fedopt" if one.method in OF_FEDOPT else one.method].append(one.grade)
    for grade, names in UNSTORED.items():
        for name in names.split():
            found[name].append(grade)
    assert dict(ROWS) == {name: min(grades, key=GRADES.index) for name, grades in found.items()}, (
        "add a comparison without stored weights to UNSTORED in this file"
    )


def test_the_manual_has_the_counts_of_the_tables():
    counts = Counter(checked for _, checked in ROWS)
    assert f"[{len(ROWS)} methods]" in (ROOT / "README.md").read_text()
    (line,) = (line for line in TABLES.splitlines() if f"{len(ROWS)} methods" in line)
    stated = map(int, re.findall(r"\d+", line))
    assert sorted(stated) == sorted([len(ROWS), *counts.values()])


def test_the_manual_gives_every_gap_its_size():
    stated = [(method.strip("`"), float(gap)) for method, _, gap, _ in read_table("Recorded gaps")]
    recorded = [(get_method(name), float(f"{gap:.2g}")) for name, gap in GAPS.items()]
    assert sorted(stated) == sorted(recorded)


def test_the_manual_lists_the_sources_of_the_stored_results():
    evidence = read_evidence()
    stored = {(get_method(name), case["repository"]) for name, case in CASES.items()}
    assert sorted(one[:2] for one in evidence) == sorted(stored)
    assert len({"fedopt" if one.method in OF_FEDOPT else one.method for one in evidence}) == 52
    for one in evidence:
        source = STORED["sources"][one.repository]
        assert source["commit"].removeprefix("release ").startswith(one.version), one
        assert (one.grade == "transcribed") == ("transcribed" in source["ran"]), one


def test_a_grade_has_a_stored_equality_or_says_that_the_method_differs():
    outcomes = {
        (get_method(name), case["repository"], name in GAPS) for name, case in CASES.items()
    }
    for method, repository, _, grade in read_evidence():
        if dict(ROWS).get(method, grade) == grade:
            assert (method, repository, grade == "differs") in outcomes
