"""Rows of one person stay on one side of every split, and a split by date tests on the latest."""

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import roc_auc_score
from sklearn.neighbors import KNeighborsClassifier

from fedlocal import Clients
from fedlocal.builders.run import build
from fedlocal.data import csv, on_nodes, read_table
from fedlocal.data.held_out import hold_out_client_examples
from fedlocal.data.tables.machines.joining import build_shared_preprocessing
from fedlocal.settings.compose import compose
from tests.support.data.descriptions import describe_table

KNOWN = '{"columns": {"who": {"mean": 0, "scale": 1}}, "target": {"outcome": [0, 1]}}'


def visits(count=120, seed=0):
    """Patients with one to six visits in any order; the input `who` tells a test whose a row is."""
    rng = np.random.default_rng(seed)
    who = rng.permutation(np.repeat(np.arange(count), rng.integers(1, 7, count)))
    day = rng.integers(0, 900, count)[who] + rng.integers(0, 60, len(who))
    return pd.DataFrame(
        {
            "patient_id": [f"P{k}" for k in who],
            "site": np.array([*"abc"])[who % 3],
            "seen": pd.Timestamp("2020-01-01") + pd.to_timedelta(day, "D"),
            "who": who + 0.5,
            "day": day + 0.5,
            "outcome": rng.integers(0, 2, count)[who],
        }
    )


def column(made, x, name):
    """The values of the file, of which these are the inputs."""
    rule = next(each for each in made.columns if each.name == name)
    return (np.asarray(x)[:, made.feature_names.index(name)] * rule.scale + rule.mean).astype(int)


def sets_of(line, name):
    job = build(compose(f"dataset=csv {line} rounds=1 device=cpu").cfg)
    sim = job.simulation
    x = sim.clients.x
    sets = {f"client {k}": x[sim.clients.examples(k)] for k in range(len(sim.clients))}
    sets |= {"test": sim.test.x} | ({} if sim.validation is None else {"val": sim.validation.x})
    if sim.client_test is not None and "dataset.client" not in line:
        sets["own"] = sim.client_test.x[np.concatenate(sim.client_test.rows)]
    return {part: column(job.preparation, x, name) for part, x in sets.items()}


@pytest.mark.extended
@pytest.mark.parametrize(
    "more",
    [
        "dataset.client=site",
        pytest.param("partition=iid K=3", marks=pytest.mark.slow),
        "K=3 partition.min_size=3 dataset.limit=300",
        "K=2 partition=iid dataset.target=day dataset.drop=[outcome] model=linear",
        "K=3 partition=iid dataset.preparation=public.json",
    ],
)
def test_a_patient_is_in_one_set(saved, tmp_path, monkeypatch, more):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "public.json").write_text(KNOWN)
    frame = visits()
    line = f"dataset.path={saved(frame)} dataset.group=patient_id dataset.validation_fraction=0.2"
    sets = sets_of(f"{line} evaluate.clients=true {more}", "who")
    patients = [{*rows} for rows in sets.values()]
    assert all(patients) and len({*np.concatenate([*sets.values()])}) == sum(map(len, patients))
    if "limit" not in more:
        assert sum(map(len, sets.values())) == len(frame)
        assert len({*sets["test"]}) == pytest.approx(24, abs=1)


@pytest.mark.extended
def test_clients_that_share_patients_are_not_tested_on_them(saved):
    line = f"dataset.path={saved(visits())} dataset.group=patient_id evaluate.clients=true"
    sets = sets_of(f"{line} K=3 partition=redundant partition.base.min_size=1", "who")
    assert {*sets["client 0"]} & {*sets["client 1"]}
    assert not {*sets["own"]} & {*np.concatenate([sets[f"client {k}"] for k in range(3)])}


def test_an_outcome_by_coin_is_not_predicted(saved, caplog):
    path = saved(visits(1000)[["patient_id", "who", "outcome"]])
    found = []
    for group in (False, None):
        data = csv(path, group=group)
        near = KNeighborsClassifier(1).fit(data.x_train, data.y_train)
        found.append(roc_auc_score(data.y_test, near.predict(data.x_test)))
    assert found[0] > 0.95 and found[1] == pytest.approx(0.5, abs=0.1)
    assert not caplog.messages


def test_hospitals_that_number_their_patients_alike(saved, caplog):
    frame = visits()[:30].assign(patient_id=np.arange(30) * 3)
    saved(frame, "h/a.csv")
    folder = saved(frame, "h/b.csv").parent
    csv(folder)
    assert "dataset.group" not in caplog.text
    csv(folder, group="patient_id")
    assert "30 values of patient_id occur at several clients" in caplog.text


def test_a_test_file_has_other_patients(saved):
    frame = visits()
    path, test = saved(frame[frame.who > 20]), saved(frame[frame.who < 22], "test.csv")
    with pytest.raises(ValueError, match=r"test\.csv: 2 values of patient_id are in the training"):
        csv(path, test=str(test), group="patient_id")
    saved(frame[frame.who < 20], "test.csv")
    assert len(csv(path, test=str(test), group="patient_id").x_test) == (frame.who < 20).sum()


def test_each_client_keeps_a_group(saved):
    with pytest.raises(ValueError, match="group=site leaves no group to test on"):
        csv(saved(visits()), client="site", group="site")


def test_clients_from_python_set_whole_groups_aside(saved):
    table = read_table(saved(visits()), client="site", group="patient_id")
    trained, tested = hold_out_client_examples(Clients.of(table.clients), 0.25, seed=0)
    who = column(table.preparation, trained.x, "who")
    assert [len({*who[rows]}) for rows in tested.rows] == [10, 10, 10]
    assert not {*who[trained.held]} & {*who[np.concatenate(tested.rows)]}


@pytest.mark.extended
@pytest.mark.parametrize("by", ["describe", "run"])
def test_a_machine_sets_whole_groups_aside_and_the_server_as_many_rows(saved, tmp_path, by):
    path = saved(visits())
    told = describe_table(path, group="patient_id" if by == "describe" else None)
    (tmp_path / "columns.json").write_text(build_shared_preprocessing({"a": told}).to_json())
    line = "dataset=on_nodes K=3 evaluate.clients=true rounds=1"
    line += " dataset.group=patient_id" * (by == "run")
    job = build(compose(f"{line} dataset.own={path} dataset.own_client=1").cfg)
    sim, rows = job.simulation, job.simulation.client_test.rows[1]
    who = column(job.preparation, sim.clients.x, "who")
    assert len({*who[rows]}) == 24 and not {*who[rows]} & {*who[sim.clients.examples(1)]}
    data = on_nodes(3, [2], 2, sizes=[5, 9, 7], tested=[0, 7, 1])
    chunks = tuple((np.flatnonzero(data.client_ids == k),) for k in range(3))
    pool = Clients(data.x_train, data.y_train, chunks, np.ones(3) * 9, ties=data.ties)
    assert [*map(len, hold_out_client_examples(pool, 0.2, seed=0)[1].rows)] == [0, 7, 1]


@pytest.mark.extended
@pytest.mark.parametrize(
    "form",
    ["%Y-%m-%d", "%d.%m.%Y", "%m/%d/%Y", "%d/%m/%Y", "%Y/%m/%d", "%Y%m%d", "%d %b %Y", "%d.%m.%y"],
)
def test_the_latest_rows_are_tested_on(saved, form):
    frame = visits()
    data = csv(saved(frame.assign(seen=frame.seen.dt.strftime(form))), split_by="seen", group=False)
    train, test = (column(data.preparation, x, "day") for x in (data.x_train, data.x_test))
    cut = np.sort(frame.day)[-int(np.ceil(len(frame) / 5))]
    assert sorted(test) == sorted(frame.day[frame.day >= cut].astype(int))
    assert train.max() < test.min() and len(train) + len(test) == len(frame)
    assert data.preparation.left_out["seen"] == "is the split_by column"


@pytest.mark.extended
def test_every_set_is_later_than_those_that_come_before(saved):
    line = f"dataset.path={saved(visits())} dataset.split_by=seen dataset.validation_fraction=0.2"
    sets = sets_of(f"{line} K=1 partition=iid evaluate.clients=true dataset.group=false", "day")
    days = [sets[name] for name in ("client 0", "own", "val", "test")]
    assert days[0].max() <= days[1].min() and days[1].max() < days[2].min() < days[3].min()


def test_a_date_and_groups(saved, caplog):
    frame = visits()
    data = csv(saved(frame), split_by="seen", group="patient_id", test_from="2021-07-01")
    late, begins = frame.seen >= "2021-07-01", frame.groupby("who").seen.transform("min")
    tested = begins >= "2021-07-01"
    assert column(data.preparation, data.x_train, "day").tolist() == [*frame.day[~late] // 1]
    assert column(data.preparation, data.x_test, "day").tolist() == [*frame.day[tested] // 1]
    assert f"left out: {(late & ~tested).sum()} rows (later rows" in data.preparation.lines()[1]
    assert f"tested on {frame.seen[tested].min():%Y-%m-%d} to" in caplog.text


def test_what_a_date_takes_away_is_named(saved, caplog):
    frame = pd.DataFrame(
        {"year": [1, 1, 2, 2, 3, None], "site": [*"aaaabb"], "x": [1, 5, 2, 7, 3, 3]}
    )
    data = csv(saved(frame.assign(y=[*"pqpqrr"])), client="site", split_by="year", test_from=3)
    assert data.preparation.left_out["1 rows"] == "no year"
    assert "classes without a training example: r" in caplog.messages
    assert "clients without a training example: b" in caplog.messages


@pytest.mark.extended
@pytest.mark.parametrize(
    ("dates", "given", "reason"),
    [
        (
            ["01/01/2020", "01/02/2020"],
            {},
            "line 3: the column seen has '01/02/2020', in which the order of day and month",
        ),
        (["2020-01-01", "soon"], {}, "line 3: the column seen has 'soon', which is not a date"),
        (["2020-01-01", "9999-12-31"], {}, r"line 3: .*, which is not a date; .*missing=\[seen:"),
        (
            [7.2021, 10.202],
            {},
            "line 2: the column seen has 7.2021, which looks like a date that ends in the year",
        ),
        ([1072021, 31012021], {}, "looks like a date that ends in the year"),
        (["2020-01-01"] * 2, {}, "leaves no rows on one side"),
        (["2020-01-01", "2020-01-02"], {"test_from": "2021-01-01"}, "2020-01-01 to 2020-01-02"),
        (["2020-01-01", "2020-01-02"], {"test_from": "May"}, "write dates as"),
        ([2019, 2020], {"test_from": "2020-01-01"}, "the column has numbers"),
        ([2019, 2020], {"test": "t.csv"}, "set only one of the two"),
        ([2019, 2020], {"preparation": KNOWN}, "give test_from"),
    ],
)
def test_dates_that_cannot_be_used(saved, dates, given, reason):
    path = saved(pd.DataFrame({"seen": dates * 2, "x": [1, 5, 2, 7], "y": [0, 1, 1, 0]}))
    with pytest.raises(ValueError, match=reason):
        csv(path, split_by="seen", **given)


@pytest.mark.extended
def test_each_file_has_its_own_form_of_dates(saved):
    frame = visits()
    for site, form in zip("abc", ("%m/%d/%Y", "%d/%m/%Y", "%Y%m%d"), strict=True):
        own = frame[frame.site == site]
        folder = saved(own.assign(seen=own.seen.dt.strftime(form)), f"h/{site}.csv").parent
    data = csv(folder, split_by="seen", test_from="2021-07-01", group=False)
    assert len(data.x_test) == (frame.seen >= "2021-07-01").sum()
    saved(frame.assign(seen=frame.seen.dt.strftime("01/%m/%Y")), "h/b.csv")
    with pytest.raises(
        ValueError, match=r"b\.csv, line \d+: .* the order of day and month is ambiguous"
    ):
        csv(folder, split_by="seen")
    saved(frame.assign(seen=frame.seen.dt.year), "h/b.csv")
    with pytest.raises(ValueError, match=r"seen has numbers in .*b\.csv, and dates in"):
        csv(folder, split_by="seen")


def test_codes_in_the_columns_of_dates_groups_and_clients(saved):
    frame = pd.DataFrame(
        {
            "year": [2020, 2020, 2021, 2021, 9999] * 2,
            "person": [9999, 9999, 0, 0, 1] * 2,
            "site": [1, 1, 1, 1, 1, 9999, 9999, 0, 0, 1],
            "x": np.arange(10) % 3,
            "y": [0, 1] * 5,
        }
    )
    path, codes = saved(frame), [9999, "person:0", "site:0"]
    assert csv(path, split_by="year", missing=codes).preparation.left_out["2 rows"] == "no year"
    table = read_table(path, client="site", group="person", missing=codes)
    assert table.groups.tolist() == [0, 0, 1, 2, 3, 0, 0, 4, 5, 3]
    assert table.client_names == ("1", "9999", "without a name")


def test_a_patient_in_other_letter_case_is_the_same(saved):
    frame = visits()
    path = saved(frame, "h/a.csv")
    other = saved(frame.assign(patient_id=frame.patient_id.str.lower()), "h/b.csv")
    assert read_table(path.parent, group="patient_id").groups.max() == 119
    with pytest.raises(ValueError, match="120 values of patient_id are in the training"):
        csv(path, test=str(other), group="patient_id")
