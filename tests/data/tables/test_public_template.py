"""The file that a run with privacy begins for its user names columns and tells of no row."""

import json

import numpy as np
import pandas as pd
import pytest

from fedlocal.builders.run import build
from fedlocal.data import csv, digits
from fedlocal.data.loaders.heart_disease import COLUMNS, HOSPITALS
from fedlocal.data.tables.public import read_public_column_metadata
from fedlocal.data.tables.source import build_column_metadata_template
from fedlocal.settings.compose import compose

pytestmark = pytest.mark.extended


def test_a_table_has_its_header(tmp_path):
    rng, stored = np.random.default_rng(0), []
    for _ in range(2):
        columns = {"id": range(40), "site": [*"ab"] * 20, 'a "b"': 7, "age": rng.normal(size=40)}
        frame = pd.DataFrame(columns).assign(ill=rng.choice(["no", "yes"], 40))
        frame.to_csv(tmp_path / "t.csv", index=False)
        stored.append(
            build_column_metadata_template(csv(tmp_path / "t.csv", client="site", drop=["id"]))
        )
    assert stored[0] == stored[1]
    found = json.loads(stored[0])
    assert found["columns"] == {"id": [], 'a "b"': [], "age": []}
    assert found["target"] == {"ill": []}
    assert len(stored[0].splitlines()) == 9
    filled = stored[0].replace('"age": []', '"age": [0, 9]').replace('"ill": []', '"ill": [0, 1]')
    known = read_public_column_metadata(json.loads(filled))
    assert ([each.name for each in known.columns], known.target.classes) == (["age"], ("0", "1"))


def test_runs_with_privacy_have_one(tmp_path):
    for name in HOSPITALS:
        rows = "60,1,4,130,0,0,2,150,0,1.0,1,0,3,0\n50,0,3,?,300,?,0,100,1,0,2,1,?,2\n" * 5
        (tmp_path / f"processed.{name}.data").write_text(rows)
    line = f"dataset=heart_disease dataset.path={tmp_path} K=4 rounds=1"
    assert build(compose(line).cfg).public_template == ""
    job = build(compose(f"{line} privacy=client privacy.delta=0.01").cfg)
    found = json.loads(job.public_template)["columns"]
    assert (tuple(found), found["age"], found["thal"]) == (COLUMNS, [], [3, 6, 7])
    (tmp_path / "p.json").write_text(job.public_template.replace('"age": []', '"age": [20, 90]'))
    known = f"{line} privacy=client privacy.delta=0.01 dataset.preparation={tmp_path}/p.json"
    job = build(compose(known).cfg)
    assert (job.public_template, job.simulation.clients.learnt) == ("", ())
    assert build_column_metadata_template(digits()) == ""
