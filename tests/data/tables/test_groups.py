"""One person is on one side of every split of a table."""

import json
import re
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedlocal
from fedlocal.builders.run import build
from fedlocal.data import read_table
from fedlocal.data.tables.identifiers import find_grouping
from fedlocal.data.tables.machines.joining import build_shared_preprocessing
from fedlocal.flower.node.build import clear_node_caches
from fedlocal.jobs.provenance import load_origin, save_origin
from fedlocal.runs.results.predictions_file import load_predictions
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError
from strategies import fedavg
from tests.support.data.descriptions import describe_table
from tests.support.flower.lab import Lab

PERSONS, VISITS = 60, 4
REPEATED = np.repeat(np.arange(PERSONS), VISITS)
UNIQUE = np.arange(PERSONS * VISITS)
SITES = REPEATED % 3


def write_visits(path, first=0, **columns):
    """Write a table whose input `tag` tells the person, even after standardizing."""
    outcomes = np.where(REPEATED // 3 % 2, "ill", "well")
    frame = pd.DataFrame({"tag": REPEATED + first + 0.5, "site": SITES, **columns})
    frame.assign(outcome=outcomes).to_csv(path, index=False)
    return path


def list_persons(path, settings):
    """Return the persons of the clients' training examples, and of each other set of a run."""
    line = f"dataset=csv dataset.path={path} dataset.client=site model=logistic {settings}"
    sim = build(compose(line).cfg).simulation
    sets = [
        sim.clients.x[np.concatenate([sim.clients.examples(k) for k in range(len(sim.clients))])]
    ]
    sets += [one.x for one in (sim.test, sim.validation) if one is not None]
    if "test_fraction=0" in settings:
        sets.append(sim.client_test.x[np.concatenate(sim.client_test.rows)])
    return [{*x[:, 0].tolist()} for x in sets]


@pytest.mark.parametrize(
    ("columns", "dropped", "expected"),
    [
        ({"patient_id": REPEATED}, (), "patient_id"),
        ({"patient_id": REPEATED}, ("patient_id",), "patient_id"),
        ({"CustomerID": REPEATED}, (), "CustomerID"),
        ({"patient_id": REPEATED, "visit_id": UNIQUE, "name": REPEATED}, (), "patient_id"),
        ({"patient_id": REPEATED, "mrn": REPEATED}, ("mrn",), "patient_id"),
        ({"patient_id": REPEATED, "store_id": UNIQUE % 30}, ("store_id",), "patient_id"),
        ({"patient_id": UNIQUE, "last_name": REPEATED}, (), None),
        ({"store_id": REPEATED}, ("store_id",), None),
        ({"hospital_id": SITES}, (), None),
        ({"store_id": REPEATED}, (), "refused"),
        ({"id": REPEATED}, (), "refused"),
        ({"patient_id": REPEATED, "mrn": REPEATED}, (), "refused"),
        ({"patient_id": REPEATED, "store_id": UNIQUE % 30}, (), "refused"),
    ],
)
def test_the_group_column_is_a_repeated_identifier_of_persons(columns, dropped, expected):
    column, doubt = find_grouping(pd.DataFrame(columns), columns, dropped, None)
    assert ("refused" if doubt else column) == expected
    assert not doubt or all(f"dataset.{key}" in doubt for key in ("group", "drop", "keep"))


@pytest.mark.parametrize(
    ("ids", "clients", "expected"),
    [
        (UNIQUE // 3, UNIQUE % 3, None),
        (np.r_[UNIQUE[:-1], 0], UNIQUE % 3, "patient_id"),
        (REPEATED, REPEATED, None),
    ],
    ids=["numbered alike", "one patient has moved", "each patient is a client"],
)
def test_identifiers_across_clients(ids, clients, expected):
    frame = pd.DataFrame({"patient_id": ids})
    assert find_grouping(frame, ["patient_id"], (), clients) == (expected, "")


SPLITS = [
    "dataset.validation_fraction=0.2",
    "dataset.test_fraction=0 evaluate.clients=true",
    "dataset.folds=3 dataset.fold=1",
]


@pytest.mark.extended
@pytest.mark.parametrize("settings", SPLITS)
def test_no_split_divides_a_person_unless_the_user_says_so(tmp_path, settings):
    path = write_visits(tmp_path / "t.csv", patient_id=REPEATED)
    sets = list_persons(path, settings)
    assert len(sets) > 1 and sum(map(len, sets)) == PERSONS
    for stated in ("dataset.group=false", "dataset.keep=[patient_id]"):
        assert sum(map(len, list_persons(path, f"{settings} {stated}"))) > PERSONS


@pytest.mark.extended
@pytest.mark.parametrize("settings", ["", *(f"dataset.test_fraction=0 {one}" for one in SPLITS)])
def test_another_repeated_identifier_is_refused_until_its_role_is_stated(tmp_path, settings):
    path = write_visits(tmp_path / "t.csv", store_id=REPEATED)
    with pytest.raises(ConfigError, match=r"dataset.group=store_id keeps such rows together"):
        list_persons(path, settings)
    for stated in ("group=store_id", "group=false", "drop=[store_id]", "keep=[store_id]"):
        line = f"dataset=csv dataset.path={path} dataset.{stated} {settings}"
        assert len(build(compose(line).cfg).simulation.clients) == 8


@pytest.mark.extended
@pytest.mark.parametrize(
    ("column", "cause"),
    [("patient_id", "split by row, although"), ("store_id", "need a new run.*commit 8fb1f4b")],
)
def test_a_run_that_an_earlier_release_split_by_row_is_refused(cli, summary, column, cause):
    write_visits("t.csv", **{column: REPEATED})
    summary(*"dataset=csv dataset.path=t.csv dataset.group=false model=logistic rounds=1".split())
    origin = load_origin(Path("run"))
    origin.config["dataset"]["group"] = None
    origin.overrides.remove("dataset.group=false")
    versions = origin.versions | {"fedlocal": "0.10.0"}
    save_origin(Path("run"), origin._replace(versions=versions, superseded_rules=["split_persons"]))
    Path("run/summary.json").unlink()
    outcome = cli("resume=run", "rounds=2")
    assert outcome.code == 2 and re.search(cause, outcome.err)


@pytest.mark.extended
def test_a_table_that_is_not_split_needs_no_setting(tmp_path):
    table = read_table(write_visits(tmp_path / "t.csv", store_id=REPEATED), client="site")
    model, settings = fedlocal.models.logistic((1,), 2), {"rounds": 1, "progress": False}
    assert len(fedlocal.simulate(model, table.clients, fedavg(), **settings).history) == 1
    with pytest.raises(ValueError, match="several rows have the same store_id"):
        evaluate = fedlocal.Evaluate(clients=True)
        fedlocal.simulate(model, table.clients, fedavg(), evaluate=evaluate, **settings)


@pytest.mark.extended
@pytest.mark.parametrize("settings", ["", "evaluate.clients=true", SPLITS[1], SPLITS[2]])
def test_the_predictions_name_the_group_of_each_example(summary, settings):
    write_visits("t.csv", patient_id=REPEATED)
    given = "dataset=csv dataset.path=t.csv dataset.client=site model=logistic rounds=1"
    summary(*f"{given} {settings}".split())
    stored = load_predictions(Path("run/predictions.npz"))
    # A person's visits have equal inputs.
    assert (pd.Series(stored.logit[0].round(5)).groupby(stored.group).nunique() == 1).all()
    assert {*np.unique(stored.group, return_counts=True)[1]} == {VISITS}


@pytest.mark.extended
@pytest.mark.parametrize(("settings", "is_whole"), [("", True), ("dataset.group=false", False)])
def test_a_site_holds_out_whole_persons(tmp_path, settings, is_whole):
    lab = Lab(tmp_path)
    for first, name in enumerate(lab.names):
        write_visits(lab.table(name), first, patient_id=REPEATED)
    described = {name: describe_table(lab.table(name), "outcome") for name in lab.names}
    (lab.home / "columns.json").write_text(build_shared_preprocessing(described).to_json())
    clear_node_caches()
    lab.run(f"rounds=1 evaluate.clients=true evaluate.client_fraction=0.21 {settings}")
    # 21 % of 60 persons are 13 with 52 rows; 21 % of 240 rows are 51.
    counts = pd.read_csv(lab.folder / "clients.csv")["test_examples"]
    assert {*counts} == {52 if is_whole else 51}
    assert "patient_id" in json.loads((lab.home / "columns.json").read_text())["left_out"]
