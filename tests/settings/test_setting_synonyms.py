"""The usual names of other projects lead to the right keys."""

import pytest

from fedlocal.settings.errors import TERMS
from fedlocal.settings.known_keys import read_top_level_names
from tests.support.paths import ROOT
from tests.support.strategies_in_conf import composed

NAMES = [name for term in TERMS for name in term.names.split()]


@pytest.mark.parametrize(
    ("typed", "right"),
    [
        ("learning_rate=0.1", " lr="),
        ("scheduler=cosine", " rate="),
        ("aggregator=median", " mixing="),
        ("num_clients=4", " K="),
        ("local_epochs=2", " period.epochs="),
        ("fraction_fit=0.5", " participation="),
        ("num-server-rounds=3", " rounds="),
        ("--join_ratio 0.5", " participation="),
        ("heterogeneity=0.1", " partition.alpha="),
        ("partition.heterogeneity=0.1", " partition.alpha="),
        ("overlap=0.25", " redundancy="),
        ("partition.overlap=0.25", " redundancy="),
        ("val_fraction=0.1", " dataset.validation_fraction="),
        ("dataset.val_fraction=0.1", " dataset.validation_fraction="),
        ("momentum=0.9", " strategy.momentum"),
    ],
)
def test_the_error_names_the_key_and_no_others(cli, typed, right):
    outcome = cli(*typed.split())
    assert outcome.code == 2 and right in outcome.err and "batch_size" not in outcome.err


@pytest.mark.parametrize(
    ("typed", "right"),
    [
        ("strategy.learning_rate=0.1", "for example lr="),
        ("strategy=fedopt strategy.optimzer=yogi", "did you mean optimiser?"),
    ],
)
def test_keys_of_a_strategy(cli, typed, right):
    assert right in cli(*typed.split()).err


@pytest.mark.extended
def test_an_added_key_that_nothing_reads_gets_the_hint(cli):
    outcome = cli("+num_clients=4", "rounds=1")
    assert outcome.code == 0 and "for example K=" in outcome.out + outcome.err


@pytest.mark.extended
@pytest.mark.parametrize("term", TERMS, ids=lambda term: term.meaning)
def test_each_example_composes(term):
    overrides = [one.partition(",")[0] for one in term.example.split() if one != "-m"]
    assert composed(*overrides).strategy


def test_each_name_has_one_meaning_and_is_no_key():
    assert len({*NAMES}) == len(NAMES)
    assert not {*NAMES} & {key for keys in read_top_level_names() for key in keys}


def test_the_manual_has_the_same_table():
    page = (ROOT / "docs/start/coming-from.md").read_text()
    rows = [
        f"| {meaning} | {', '.join(f'`{name}`' for name in names.split())} | `{example}` |"
        for meaning, example, names in TERMS
    ]
    assert [line for line in page.splitlines() if line.startswith("| ")][1:] == rows
