"""The side of each row after a site's data have changed."""

from hashlib import sha256

import numpy as np
import pytest
import torch

from fedlocal.data import Dataset
from fedlocal.data.dataset import Ties
from fedlocal.data.loaders.nodes.row_sides import (
    ROW_KEY_FIELDS,
    UnknownSides,
    apply_split_assignment,
    carry_over_train_test_split,
    compute_row_fingerprints,
    create_split_record,
)
from fedlocal.data.loaders.nodes.site_function import load_from_function

# Training, held out and unused.
SIDES = "TH-"


def parse_rows(text, named):
    """A row is a letter, in upper case within a site's own test set, and an optional name."""
    words = text.split()
    keys = np.zeros(len(words), ROW_KEY_FIELDS)
    keys["inputs"] = [ord(word[0].lower()) for word in words]
    keys["in_test"] = [word.isupper() for word in words]
    names = [int(word[1:] or 0) for word in words]
    if named in ("group", "file"):
        keys[named] = names
    return keys, Ties(np.unique(names, return_inverse=True)[1]) if "group" in named else None


def follow_changes(kind, first, versions):
    keys, _ = parse_rows(versions[0], kind)
    record = create_split_record(keys, np.array([*map(SIDES.index, first)]))
    for version in versions:
        rows = parse_rows(version, kind)
        sides, record = carry_over_train_test_split(record, *rows, kind == "function")
        restarted = carry_over_train_test_split(record, *rows, kind == "function")
        assert np.array_equal(restarted[0], sides) and np.array_equal(restarted[1], record)
    return "".join(SIDES[side] for side in sides)


def test_the_digests_of_stored_records_stay_valid():
    x = torch.arange(66.0).view(2, 33).T
    keys = compute_row_fingerprints(Dataset("rows", x, torch.arange(33) % 2, None, None, 2))
    digests = [sha256(b"(8,)" + row.tobytes()).hexdigest() for row in x.numpy()]
    assert keys["inputs"].tolist() == [int(digest[:15], 16) for digest in digests]


CASES = {
    "equal rows on both sides": ("", "THT", ["a a b", "a a b a"], "THTT"),
    "copies": ("", "TH", ["a b", "b a b a"], "HT-T"),
    "a return after additions": ("", "THH", ["a b c", "a c", "a c d", "b a c d"], "HTHT"),
    "an edit": ("", "THH", ["a b c", "a x c"], "TTH"),
    "an undone edit": ("", "THH", ["a b c", "a x c", "a b c"], "T-H"),
    "a new row in a fixed test set": ("function", "TH", ["a B", "a c B D"], "TTH-"),
    "that row moves to training": ("function", "TH", ["a B", "a B D", "a d B"], "TTH"),
    "another draw": ("function", "TH", ["a B", "b c A D"], "HTTT"),
    "a copy of a row in both sets": ("function", "TH", ["a A", "a a A"], "TTH"),
    "an undone edit in a test set": ("function", "THH", ["a B C", "x a C", "a B C D"], "T-H-"),
    "renumbered files": ("file", "TH", ["a1 b2", "c1 a2 b3"], "TTH"),
    "a replaced file returns": ("file", "TH", ["a1 b2", "a1 c2", "a1 c2 b3"], "THH"),
    "a copy replaces a test file": ("file", "THH", ["a1 b2 c3", "a1 a2 c3"], "TTH"),
    "renamed groups": ("group", "TH", ["a1 b2", "a3 b4 c4 d3"], "THHT"),
    "a group returns": ("group", "THH", ["a1 b2 c3", "a1 c3 d4", "a1 c3 e2"], "THH"),
    "equal rows in several groups": ("group", "TH", ["a1 a2", "a3 a2 a1 a2"], "THTH"),
    "groups without names": ("unnamed group", "TH", ["a1 b2", "b1 c1 a2 d3"], "HHTT"),
}


@pytest.mark.parametrize(("kind", "first", "versions", "expected"), CASES.values(), ids=CASES)
def test_the_sides_after_changes(kind, first, versions, expected):
    assert follow_changes(kind, first, versions) == expected


@pytest.mark.parametrize(
    ("kind", "first", "versions", "cause"),
    [
        ("", "TH", ["a b", "a"], "unrecognized"),
        ("", "TH", ["a b", "b"], "unrecognized"),
        ("function", "THHH", ["a B C D", "a x y D"], "unrecognized"),
        ("group", "THH", ["a1 b2 c3", "a1 b1 c3"], "mixed group"),
    ],
)
def test_sides_that_cannot_be_known(kind, first, versions, cause):
    with pytest.raises(UnknownSides, match=cause):
        follow_changes(kind, first, versions)


@pytest.mark.parametrize(
    "sets",
    [
        "Files(rows[:4], Path(__file__).parent), Files(rows[4:], Path(__file__).parent)",
        "DataLoader(Augmented(rows[:4])), Augmented(rows[4:])",
        "DataLoader(Augmented(rows[:4]), sampler=weighted), DataLoader(Augmented(rows[4:]))",
    ],
)
def test_rows_do_not_move_between_sets_that_are_read_differently(tmp_path, sets):
    (tmp_path / "loader.py").write_text(
        "from tests.support.flower.numbered_rows import *\nrows = create_rows(range(6))\n"
        f"weighted = torch.utils.data.WeightedRandomSampler([1] * 4, 4)\nload = lambda: ({sets})"
    )
    data = load_from_function(f"{tmp_path}/loader.py:load")
    assert apply_split_assignment(data, np.array([0, 0, 0, 0, 2, 1])).x_test[:, 0].tolist() == [5]
    with pytest.raises(UnknownSides, match="immovable"):
        apply_split_assignment(data, np.array([1, 0, 0, 0, 0, 1]))
