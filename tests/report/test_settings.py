"""Labels of runs: short, and different for different settings."""

import numpy as np
import pytest

from fedlocal.report.settings import build_labels_from_settings, list_varied_keys

KEYS = ("name", "strategy", "dataset", "dataset._target_", "H", "K", "partition.alpha")


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(40))
def test_different_settings_have_different_labels(seed):
    rng = np.random.default_rng(seed)
    # Most values are the usual one, some are empty, and names may be given to a part of the runs.
    shares = [[1 - share, share * 0.6, share * 0.4] for share in rng.uniform(0, 0.5, len(KEYS))]
    rows = {
        tuple(
            str(rng.choice(["", "1", "2"] if key in ("name", "H") else ["0", "1", "2"], p=share))
            for key, share in zip(KEYS, shares, strict=True)
        )
        for _ in range(30)
    }
    settings = [dict(zip(KEYS, row, strict=True)) for row in sorted(rows)]
    found = build_labels_from_settings(settings)
    assert len(set(found)) == len(settings), (found, settings)


def test_names_stand_for_what_they_determine():
    rows = [
        {"name": "FedAvg", "model.buffers": "average", "H": "1", "lr": "0.1"},
        {"name": "FedBN", "model.buffers": "personal", "H": "1", "lr": "0.1"},
        {"name": "FedBN", "model.buffers": "personal", "H": "5", "lr": "0.1"},
    ]
    assert build_labels_from_settings(rows) == ["FedAvg", "FedBN  H=1", "FedBN  H=5"]
    assert list_varied_keys(rows) == ["name", "H"]
    unnamed = [*rows, rows[0] | {"name": "", "lr": "0.2"}]
    assert build_labels_from_settings(unnamed)[3] == "buffers=average  H=1  lr=0.2"


def test_a_step_size_is_said_once():
    rows = [{"H": "1", "lr": lr, "strategy.lr": lr} for lr in ("0.003", "0.1")]
    assert build_labels_from_settings(rows) == ["lr=0.003", "lr=0.1"]
