"""`benchmarks/gpu.py` compares contenders that do the same work, and reports the right ratios."""

import json
import os
import subprocess
import sys

import pytest
import torch

from benchmarks.gpu import format_tables
from benchmarks.gpu_rounds.cells import Cell, parse_settings
from benchmarks.gpu_rounds.schedule import measure_cells
from benchmarks.gpu_rounds.worker import Options
from tests.support.host_cuda.build import build_driver
from tests.support.paths import ROOT


def test_a_ratio_is_to_the_fastest_peer_of_its_kind():
    times = {"fedlocal": 10, "vrl_sgd": 12, "plain": 50, "graphs": 20, "compiled": 8}
    results = {Cell("resnet18", name): {"ms": ms} for name, ms in times.items()}
    tables = format_tables(results | {Cell("resnet18", "pfl"): {"failed": "out of time"}})
    assert "| resnet18 | fedlocal | 10.0 | 0.20 | 1.25 |  |  |" in tables
    assert "| resnet18 | vrl_sgd | 12.0 | 0.24 | 1.50 |  | 1.20 |" in tables
    assert "| resnet18 | 50.0 | 20.0 | 8.0 | failed |" in tables


@pytest.mark.parametrize("name", ["nobody", "plain:program=direct", "fedlocal:typo=1"])
def test_a_wrong_contender_is_refused(name):
    with pytest.raises(ValueError, match=f"the contender {name} "):
        parse_settings(name)


@pytest.mark.extended
def test_cells_that_run_out_of_time_fail(monkeypatch):
    monkeypatch.setattr(os, "environ", os.environ.copy())
    cells = [Cell("mlp", "plain"), Cell("cnn", "plain")]
    options = Options(torch.device("cpu"), rounds=1, is_tiny=True, profiles=False)
    results = dict(measure_cells(cells, options, processes=1, timeout=0.01, budget=60))
    assert results == {cell: {"failed": "out of time"} for cell in cells}


@pytest.mark.slow
def test_the_contenders_make_the_same_update_on_the_mock_driver(tmp_path):
    contenders = ["fedlocal:program=recorded", "plain", "graphs_last"]
    options = ["cnn_unequal", "--tiny", "--rounds", "1", "--contenders", *contenders]
    output = subprocess.check_output(
        [sys.executable, ROOT / "benchmarks/gpu.py", *options],
        env=os.environ | build_driver(tmp_path),
        text=True,
    )
    ours, plain, tuned = map(json.loads, output.splitlines()[:3])
    assert tuned["first_change"] == pytest.approx(plain["first_change"], rel=1e-3)
    assert ours["first_change"] == pytest.approx(plain["first_change"], rel=0.5)
    assert f"| {ours['ms'] / plain['ms']:.2f} | {ours['ms'] / tuned['ms']:.2f} |" in output
    assert "Host GPU" in output
