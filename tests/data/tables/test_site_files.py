"""The sites' training, test and validation tables in one folder equal those in two folders."""

import json
from itertools import product

import numpy as np
import pandas as pd
import pytest
import torch

from fedlocal import accept
from fedlocal.builders.run import build
from fedlocal.data import csv
from fedlocal.settings.compose import compose

pytestmark = pytest.mark.extended

SITES = ("north", "north-2", "st_anna")
ROWS = {"train": 20, "test": 6, "val": 4}


def write_tables(folder, pattern, splits=("train", "test")):
    for number, site in enumerate(SITES):
        for split in splits:
            ages = np.random.default_rng([number, ROWS[split]]).normal(size=ROWS[split] + number)
            path = folder / pattern.format(site=site, split=split, Split=split.title())
            path.parent.mkdir(parents=True, exist_ok=True)
            pd.DataFrame({"age": ages, "target": np.arange(len(ages)) % 2}).to_csv(
                path, index=False
            )
    return folder


@pytest.mark.parametrize(
    "pattern",
    [
        "{site}_{split}.csv",
        "{site} {Split}.csv.gz",
        "{split}-{site}.csv",
        "{site}/{split}.csv",
        "{site}/{site}_{split}.csv",
        "{split}/{site}.csv",
    ],
)
def test_a_layout_equals_two_folders(tmp_path, caplog, pattern):
    two = write_tables(tmp_path / "two", "{split}/{site}.csv", ROWS)
    expected, validated = (csv(two / "train", test=two / split) for split in ("test", "val"))
    found = csv(write_tables(tmp_path / "one", pattern, ROWS))
    assert found.client_names == expected.client_names and not caplog.messages
    for name in ("x_train", "y_train", "x_test", "y_test", "client_ids", "test_client_ids"):
        assert np.array_equal(getattr(found, name), getattr(expected, name))
    assert found.x_val.equal(validated.x_test) and found.y_val.equal(validated.y_test)


@pytest.mark.parametrize(
    ("name", "problem"),
    [
        ("west.csv", "does not name a site and a split"),
        ("north_training.csv", "has the same site and split as"),
        ("west_val.csv", "without a training table"),
    ],
)
def test_an_ambiguous_folder_is_shown_the_layouts(tmp_path, name, problem):
    write_tables(tmp_path, "{site}_{split}.csv")
    (tmp_path / name).write_text((tmp_path / "north_test.csv").read_text())
    with pytest.raises(ValueError, match=f"{name} .*{problem}.*SITE/train.csv"):
        csv(tmp_path)


@pytest.mark.parametrize("name", ["val", "stress_test", "southEval", "test1", "latest", "testa"])
def test_a_client_that_is_named_as_a_split_must_be_accepted(tmp_path, name):
    write_tables(tmp_path, "{site}.csv", ["train"])
    (tmp_path / "north.csv").rename(tmp_path / f"{name}.csv")
    names = () if name in ("latest", "testa") else ("split_names",)
    if names:
        with pytest.raises(ValueError, match=rf"{name}\.csv would be trained on"):
            csv(tmp_path)
    with accept(*names):
        assert name in csv(tmp_path).client_names


@pytest.mark.parametrize("pattern", ["{split}{site}.csv", "client{site}{split}.csv"])
def test_digits_separate_a_split_from_its_site(tmp_path, pattern):
    for site, (split, size) in product((1, 2), {"train": 8, "test": 3}.items()):
        rows = "".join(f"{row / 7 + site + size},{row % 2}\n" for row in range(size))
        (tmp_path / pattern.format(site=site, split=split)).write_text(f"dose,y\n{rows}")
    data = csv(tmp_path)
    assert (len(data.client_names), len(data.y_train), len(data.y_test)) == (2, 16, 6)


def test_other_splits_replace_the_validation_files(tmp_path, caplog):
    write_tables(tmp_path, "{site}/{split}.csv", ROWS)

    def prepare(settings):
        return build(compose(f"dataset=csv dataset.path={tmp_path} {settings}").cfg).simulation

    assert len(prepare("dataset.limit=100").validation.y) == 15
    assert prepare("dataset.held_out=north").validation is None
    assert "may have examples of dataset.held_out=north" in caplog.text
    sim = prepare("dataset.validation_fraction=0.2")
    ages = pd.concat(map(pd.read_csv, tmp_path.glob("*/train.csv"))).age.sort_values()
    inputs = torch.cat([sim.clients.x, sim.validation.x])[:, 0].sort().values
    assert np.corrcoef(ages, inputs)[0, 1] == pytest.approx(1)


def test_a_run_on_files_of_equal_names_resumes(cli, here):
    write_tables(here / "sites", "{site}/{split}.csv", ROWS)
    north = here / "sites/north/train.csv"
    pd.read_csv(north).to_csv(north, sep=";", decimal=",", index=False)
    given = "dataset=csv dataset.path=sites model=logistic evaluate.clients=true".split()
    cli(*given, "rounds=1", "hydra.run.dir=run")
    assert cli("resume=run", "rounds=2").code == 0
    cli(*given, "rounds=2", "hydra.run.dir=whole")
    resumed, whole = (json.loads((here / x / "summary.json").read_text()) for x in ("run", "whole"))
    assert resumed["params_sha256"] == whole["params_sha256"] and whole["validation_loss"] > 0
    assert pd.read_csv("run/clients.csv").test_examples.tolist() == [7, 6, 8]
