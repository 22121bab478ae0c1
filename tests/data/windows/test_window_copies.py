"""Relabeled copies of token windows equal those that are made in memory."""

import numpy as np
import pytest
import torch

from fedlocal.data import tokens
from fedlocal.data.windows.lazy_windows import (
    LazyWindows,
    append_changed_rows,
    append_row_copies,
    fingerprint_windows,
    select_rows_keeping_lazy,
)

ROWS, LABELS = np.array([7, 0, 7]), torch.arange(10) + 20


@pytest.fixture(params=[None, np.arange(1, 20, 2)], ids=["all", "subset"])
def targets(request, tmp_path):
    np.random.default_rng(0).integers(0, 10, 81, dtype="<u2").tofile(tmp_path / "train.bin")
    y = tokens(tmp_path / "train.bin", context=4, test_fraction=0).y_train
    return y if request.param is None else select_rows_keeping_lazy(y, request.param)


@pytest.mark.parametrize("labels", [None, LABELS])
def test_copies_are_read_on_demand(targets, labels):
    both, values = append_row_copies(targets, ROWS, labels), targets[torch.arange(len(targets))]
    wanted = append_row_copies(values, ROWS, labels)
    assert isinstance(both, LazyWindows) and not isinstance(wanted, LazyWindows)
    assert wanted[-3:].equal(values[ROWS] + (0 if labels is None else 20))
    assert both[torch.arange(len(wanted))].equal(wanted) and both.max() == wanted.max()
    some = np.array([len(targets) + 1, 2], np.int32)
    assert select_rows_keeping_lazy(both, some).tolist() == wanted[some].tolist()
    assert both._table.loaded is None


def test_fingerprints_tell_rows_and_labels_apart(targets):
    each = [(ROWS, None), (ROWS, LABELS), (ROWS, LABELS + 1), (ROWS + 1, LABELS)]
    assert len({fingerprint_windows(append_row_copies(targets, *one)) for one in each}) == len(each)


def test_changed_rows_are_stored_and_the_others_are_not_loaded(targets):
    changed, values = torch.arange(12).view(3, 4) + 30, targets[torch.arange(len(targets))]
    both, wanted = append_changed_rows(targets, ROWS, changed), torch.cat([values, changed])
    rows = torch.arange(len(wanted)).flip(0)
    assert both[rows].equal(wanted[rows]) and both[:, 1:3][rows].equal(wanted[rows, 1:3])
    assert both.max() == 41 and both._table.loaded is targets._table.loaded is None
    assert fingerprint_windows(both) != fingerprint_windows(
        append_changed_rows(targets, ROWS, changed + 1)
    )


def test_changed_rows_of_another_type_are_concatenated(targets):
    both = append_changed_rows(targets, ROWS, torch.full((3, 4), 0.5))
    assert both[-3:].eq(0.5).all() and both[:-3].equal(targets.float())
