"""Runs on the tables of hospitals: their clients, Table 1, and the reading that they keep."""

import json

import numpy as np
import pandas as pd
import pytest

import fedlocal
from fedlocal.data.tables import rows as rows_module
from fedlocal.data.tables.files import layout
from fedlocal.flower.deploy.command import main as deploy
from fedlocal.jobs import run as run_module

QUICK = ("model=logistic", "rounds=1", "H=1")
SAID = ("dataset.group=patient", "dataset.missing=[-999]", "dataset.positive=ill")


@pytest.fixture
def hospitals(here):
    """Two files in the folder `h_0`: 40 rows of 20 patients, and 60 of 20."""
    (here / "h_0").mkdir()
    frames = {}
    for name, rows, events, gaps in (("north", 40, 10, 4), ("south", 60, 30, 0)):
        rng, row = np.random.default_rng(rows), np.arange(rows)
        frames[name] = pd.DataFrame(
            {
                "patient": rows + row * 20 // rows,
                "weight": [f"{x:.1f} kg" for x in rng.normal(70, 9, rows)],
                "chol": np.where(row < gaps, -999, rng.normal(240, 30, rows).round()),
                "outcome": np.where(row < events, "ill", "well"),
            }
        )
        frames[name].to_csv(here / f"h_0/{name}.csv", index=False)
    return frames


def partitions(here, folder="sweep"):
    found = [
        json.loads(path.read_text()) for path in sorted(here.glob(f"{folder}/**/summary.json"))
    ]
    return [(each["choices"]["partition"], each["config"]["K"]) for each in found]


@pytest.mark.extended
@pytest.mark.parametrize(
    "path",
    ["h_0", "'h_0'", '"./h_0/"', "h_${seed}", "${hydra:runtime.cwd}/h_0", "${oc.env:TABLES}"],
)
def test_a_folder_has_its_clients_however_it_is_written(cli, here, hospitals, monkeypatch, path):
    monkeypatch.setenv("TABLES", "h_0")
    assert cli("dataset=csv", f"dataset.path={path}", *QUICK, "hydra.run.dir=run").code == 0
    assert partitions(here, "run") == [("natural", 2)]
    assert cli("resume=run").code == 0


@pytest.mark.extended
@pytest.mark.parametrize(
    ("swept", "found"),
    [
        (["dataset.path=h_0,h_1"], [("natural", 2), ("dirichlet", 8)]),
        # The next case has this interpolation too.
        pytest.param(
            ["dataset.path=h_${seed}", "seed=0,1"],
            [("natural", 2), ("dirichlet", 8)],
            marks=pytest.mark.slow,
        ),
        (
            ["dataset.path=${hydra:runtime.cwd}/h_${seed}", "seed=1,0"],
            [("dirichlet", 8), ("natural", 2)],
        ),
        (["dataset.path=h_1", "dataset.client=null,site"], [("dirichlet", 8), ("natural", 2)]),
        (["dataset.path=h_0", "lr=0.1,0.2"], [("natural", 2)] * 2),
    ],
)
def test_each_job_of_a_sweep_decides(cli, here, hospitals, swept, found):
    pd.concat(hospitals, names=["site"]).reset_index(0).to_csv(here / "h_1", index=False)
    given = ("-m", "dataset=csv", *swept, "partition.min_size=1", *QUICK, "hydra.sweep.dir=sweep")
    assert cli(*given).code == 0 and partitions(here) == found
    assert cli("resume=sweep").code == 0 and partitions(here) == found


@pytest.mark.extended
@pytest.mark.parametrize(
    ("chosen", "found"),
    [
        ("", "natural"),
        ("  - override /partition: dirichlet\n", "dirichlet"),
        ("partition:\n  alpha: 9\n", "dirichlet"),
    ],
)
def test_an_experiment_may_name_the_folder(cli, here, hospitals, chosen, found):
    (here / "mine/experiment").mkdir(parents=True)
    text = f"defaults:\n  - override /dataset: csv\n{chosen}dataset:\n  path: h_0\n"
    (here / "mine/experiment/study.yaml").write_text(f"# @package _global_\n{text}")
    outcome = cli("--config-dir=mine", "experiment=study", *QUICK, "hydra.run.dir=run")
    assert partitions(here, "run") == [(found, 2)]
    assert ("not use the clients of the files in h_0" in outcome.out) is (found != "natural")


TABLE_1 = """\
                        all     north     south
rows                    100        40        60
of them to test          20         8        12
groups by patient        40        20        20
outcome = ill      40 (40%)  10 (25%)  30 (50%)
chol missing             4%       10%        0%
ill counts as positive; dataset.positive=well selects the other class
"""


@pytest.mark.smoke
def test_table_1(cli, here, hospitals):
    out = cli("dataset=csv", "dataset.path=h_0", *SAID, *QUICK, "hydra.run.dir=run").out
    assert TABLE_1 in out and "left out: patient (is the group column)" in out
    stored = pd.read_csv(here / "run/table1.csv", index_col=0)
    assert stored.loc["north"].tolist() == [40, 8, 20, 10, 0.1]


@pytest.mark.extended
def test_table_1_of_many_clients_and_of_numbers(cli, here):
    site = np.repeat(np.arange(12), np.arange(12) + 2)
    pd.DataFrame({"site": site, "x": np.arange(90) % 7, "y": site + 0.5}).to_csv(
        "t.csv", index=False
    )
    given = ("dataset.client=site", "dataset.target=y", "dataset.test_fraction=0", "rounds=1")
    lines = [
        line.split() for line in cli("dataset=csv", "dataset.path=t.csv", *given).out.splitlines()
    ]
    assert ["12", "clients", "all", "least", "most"] in lines and ["rows", "90", "2", "13"] in lines
    assert ["mean", "of", "y", f"{site.mean() + 0.5:.4g}", "0.5", "11.5"] in lines


@pytest.mark.extended
def test_table_1_of_a_partition(cli, here, hospitals):
    given = ("dataset=csv", "dataset.path=h_0/south.csv", "K=2", "partition=iid", *QUICK)
    cli(*given, "dataset.limit=50", "dataset.group=false", "hydra.run.dir=run")
    stored = pd.read_csv(here / "run/table1.csv", index_col=0)
    assert stored["rows"].to_dict() == {"all": 50, "client 0": 20, "client 1": 20}
    # The jobs of a sweep have other clients.
    out = cli("-m", *given, "seed=0,1").out
    assert out.count("of them to test") == 1 and "client 0" not in out


@pytest.mark.extended
def test_a_private_run_prints_table_1_and_stores_nothing_of_it(cli, here, hospitals):
    known = {"columns": {"chol": [100, 400]}, "target": {"outcome": ["well", "ill"]}}
    (here / "p.json").write_text(json.dumps(known))
    private = ("privacy=client", "privacy.delta=0.01", "dataset.preparation=p.json")
    out = cli("dataset=csv", "dataset.path=h_0", *SAID, *private, *QUICK, "hydra.run.dir=run").out
    assert "10 (25%)" in out
    for file in (here / "run").rglob("*.*"):
        assert file.is_dir() or b"chol missing" not in file.read_bytes()


@pytest.mark.extended
def test_describe_shows_table_1_of_each_and_of_all(here, hospitals, capsys):
    def describe(*given):
        with pytest.raises(SystemExit):
            deploy(["describe", *given])
        return capsys.readouterr()

    hints = describe("h_0/north.csv").err
    assert "--missing 'chol:-999'" in hints and "groups by patient" in hints
    by_row = describe("h_0/north.csv", "--group", "false")
    assert json.loads(by_row.out)["group"] is False and "groups by" not in by_row.err
    for name in hospitals:
        out, err = describe(f"h_0/{name}.csv", "--group", "patient", "--missing", "-999")
        (here / f"{name}.json").write_text(out)
    assert ["groups", "by", "patient", "20"] in [line.split() for line in err.splitlines()]
    out, err = describe("north.json", "south.json", "--positive", "ill")
    right = [line for line in TABLE_1.splitlines()[:-1] if "to test" not in line]
    assert "\n".join(right) in err and json.loads(out)["group"] == "patient"


@pytest.mark.extended
def test_new_rows_are_read_as_the_table_was(summary, here, hospitals, capsys):
    summary("dataset=csv", "dataset.path=h_0", *SAID, *QUICK)
    rows = pd.DataFrame({"WEIGHT": ["80 kg"] * 2, "chol": [-999, None]})
    rows.to_csv(here / "new.csv", index=False)
    for given in (rows, "new.csv"):
        shares = fedlocal.predict("run", given)["probability of ill"]
        assert shares[0] == shares[1]
    rows.assign(WEIGHT="176 lb").to_csv(here / "new.csv", index=False)
    with pytest.raises(ValueError, match=r"weight is in lb in new\.csv, and is in kg"):
        fedlocal.predict("run", "new.csv")
    fedlocal.predict("run", {"weight": 176, "chol": 240})
    assert "are the units the same? weight" in capsys.readouterr().out


@pytest.mark.extended
def test_a_run_stores_its_reading_when_it_begins_and_goes_on_by_it(
    cli, summary, here, hospitals, monkeypatch
):
    given = ("dataset=csv", "dataset.path=h_0", *SAID, "model=logistic", "checkpoint.every=1")
    whole = summary(*given, "rounds=4", name="whole")
    with monkeypatch.context() as patched:
        patched.setattr(run_module, "write_run_results", lambda *_: 1 / 0)
        assert cli(*given, "rounds=2", "hydra.run.dir=run").code == 1
    assert (here / "run/preparation.json").read_text() == (
        here / "whole/preparation.json"
    ).read_text()
    # Later guesses are others.
    monkeypatch.setattr(
        rows_module, "find_identifier_columns", lambda *_: {"weight": "names records"}
    )
    monkeypatch.setattr(rows_module, "find_target_name", lambda _: "chol")
    monkeypatch.setattr(layout, "_is_header_row", lambda *_: False)
    assert cli("resume=run", "rounds=4").code == 0
    assert (
        json.loads((here / "run/summary.json").read_text())["params_sha256"]
        == whole["params_sha256"]
    )


@pytest.mark.extended
def test_a_table_that_has_changed_does_not_go_on(cli, here, hospitals):
    given = ("dataset=csv", "dataset.path=h_0", *SAID, *QUICK, "checkpoint.keep=true")
    cli(*given, "hydra.run.dir=run")
    hospitals["south"].assign(chol=250).to_csv(here / "h_0/south.csv", index=False)
    assert "the data differ" in cli("resume=run", "rounds=2").err


@pytest.mark.extended
def test_answers_have_the_numbers_of_the_rows_of_their_file(summary, here, hospitals, capsys):
    summary("dataset=csv", "dataset.path=h_0", *SAID, *QUICK)
    (here / "new.csv").write_text("weight,chol\n80,200\nNA,NA\n" + "70,240\n" * 9 + "70,999\n")
    assert fedlocal.predict("run", "new.csv").index.tolist() == [0, *range(2, 12)]
    out = capsys.readouterr().out
    assert "1 row without values left out" in out and "chol has 999 in 1 rows" in out
    fedlocal.predict("run", {"weight": 70, "chol": "240 mmol"})
    assert "chol is in mmol, and has no unit in the training examples" in capsys.readouterr().out


@pytest.mark.extended
def test_table_1_has_no_shares_of_a_client_without_rows(cli, here, hospitals):
    hospitals["north"].assign(chol=-999).to_csv(here / "h_0/north.csv", index=False)
    given = ("dataset.target=chol", "dataset.missing=[-999]", "rounds=1", "hydra.run.dir=run")
    assert (
        "clients without a training example: north"
        in cli("dataset=csv", "dataset.path=h_0", *given).out
    )
    north = pd.read_csv(here / "run/table1.csv", index_col=0).loc["north"]
    assert north["rows"] == 0 and np.isnan(north["mean of chol"])
