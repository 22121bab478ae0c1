"""`predict` finds a user's model in the working directory, as the command does."""

import sys

import pandas as pd
import pytest

import fedlocal
from fedlocal.settings.targets import locate_target

pytestmark = pytest.mark.extended

MODEL = """
import torch

class Net(torch.nn.Linear):
    def __init__(self, shape, outputs):
        super().__init__(*shape, outputs)

    def forward(self, x):
        from own_layers import FACTOR

        return FACTOR * super().forward(x)
"""


def test_a_script_in_another_folder_uses_the_working_directory(summary, here, monkeypatch):
    for folder, factor in ((here, 1), (here / "other", 0)):
        folder.mkdir(exist_ok=True)
        (folder / "own_net.py").write_text(MODEL)
        (folder / "own_layers.py").write_text(f"FACTOR = {factor}")
    table = pd.DataFrame({"a": [0.5, 1.5, 2.5, 3.5] * 20, "label": [*"nnyy"] * 20})
    table.to_csv("rows.csv", index=False)
    data = ("dataset=csv", "dataset.path=rows.csv", "partition=iid", "K=2", "rounds=1")
    summary(*data, "model=own", "model._target_=own_net.Net")
    expected = fedlocal.predict("run", table)
    paths = [entry for entry in sys.path if entry not in ("", str(here))]
    monkeypatch.setattr(sys, "path", [*paths])
    del sys.modules["own_net"], sys.modules["own_layers"]
    assert fedlocal.predict("run", table).equals(expected)
    monkeypatch.chdir("other")
    assert {*fedlocal.predict(here / "run", table)["probability of y"]} == {0.5}
    assert sys.path == paths
    with pytest.raises(ValueError, match="add this folder to PYTHONPATH"):
        locate_target("model", "own_net.Net")
