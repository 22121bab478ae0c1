"""Folds, held-out clients, baselines, stored predictions and odds ratios, on the command line."""

import json

import numpy as np
import pandas as pd
import pytest
import statsmodels.formula.api as smf

from fedlocal.builders.data import build_dataset
from fedlocal.builders.run import build
from fedlocal.report import write
from fedlocal.report.command import main as report
from fedlocal.report.figures.drawing import draw_plot
from fedlocal.runs.results.predictions_file import load_predictions
from fedlocal.settings.compose import compose
from tests.support.real_data import find_real_data
from tests.support.report.folders import cells

pytestmark = pytest.mark.extended

QUICK = ("device=cpu", "H=2", "steps=4")
TABLE = ("dataset=csv", "dataset.path=t.csv", "dataset.client=site", "model=logistic")


@pytest.fixture
def table(here):
    rng, count = np.random.default_rng(0), 600
    frame = pd.DataFrame(
        {
            "site": rng.choice(["east", "north", "west"], count, p=[0.5, 0.3, 0.2]),
            "weight": np.round(rng.normal(80, 12, count), 3),
            "smokes": rng.choice(["former", "never", "now"], count, p=[0.2, 0.5, 0.3]),
        }
    )
    risk = 0.04 * (frame.weight - 85) + 0.8 * (frame.smokes == "now")
    frame["y"] = (rng.random(count) < 1 / (1 + np.exp(-risk))).astype(int)
    frame.to_csv(here / "t.csv", index=False)
    return frame


def with_patients(table, here):
    table["patient"] = table.site + (table.groupby("site").cumcount() // 2).astype(str)
    table.to_csv(here / "t.csv", index=False)


def rows_of(*overrides):
    """Rows of the table that are trained on, and those that are tested on."""
    data = build_dataset(compose(" ".join([*TABLE, *overrides])).cfg)
    return data.get_split_rows("train")[1], data.get_split_rows("test")[1]


def test_folds_share_out_all_rows_by_client_and_class(table):
    folds = [rows_of("dataset.folds=4", f"dataset.fold={fold}") for fold in range(4)]
    assert sorted(np.concatenate([test for _, test in folds])) == [*range(600)]
    assert all(sorted([*train, *test]) == [*range(600)] for train, test in folds)
    counts = np.array(
        [table.iloc[test].value_counts(["site", "y"]).sort_index() for _, test in folds]
    )
    assert np.ptp(counts, axis=0).max() == 1
    other = rows_of("dataset.folds=4", "dataset.fold=0", "seed=5", "strategy=scaffold")[1]
    assert (
        [*other] == [*folds[0][1]] != [*rows_of("dataset.folds=4 dataset.fold=0 dataset.seed=1")[1]]
    )


def test_a_fold_has_whole_groups_and_no_say_in_the_inputs(table, here):
    with_patients(table, here)
    given = "dataset.group=patient", "dataset.folds=3", "dataset.fold=1"
    train, test = rows_of(*given)
    assert not {*table.patient[train]} & {*table.patient[test]}
    (weight, _) = build(compose(" ".join([*TABLE, *given])).cfg).preparation.columns
    assert weight.mean == pytest.approx(table.weight[train].mean(), rel=1e-12)


def test_the_hospitals_fit_their_inputs_without_the_fold():
    heart = find_real_data("heart_disease")
    cfg = compose(f"dataset=heart_disease dataset.path={heart} dataset.folds=5 dataset.fold=2").cfg
    data = build_dataset(cfg)
    assert (len(data.y_train), len(data.y_test)) == (736, 184)
    assert abs(data.x_train[:, 0].mean()) < 1e-6 < 1e-3 < abs(data.x_test[:, 0].mean())


@pytest.mark.parametrize("client", ["north", "1"])
def test_a_held_out_client_is_the_test_set(table, summary, here, client):
    train, test = rows_of(f"dataset.held_out={client}")
    assert [*test] == [*np.flatnonzero(table.site == "north")] and len(train) + len(test) == 600
    done = summary(*TABLE, *QUICK, f"dataset.held_out={client}", "strategy=local_only")
    stored = load_predictions(here / "run/predictions.npz")
    assert done["config"]["K"] == 2 and [*stored.names] == ["north"]
    assert [*stored.owners] == ["", "east", "west"] and (stored.predicted[0] == -1).all()
    assert [*stored.target] == [*table.y[test]]


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ("dataset.folds=3", "-m dataset.fold=0,1,2"),
        ("dataset.fold=1", "dataset.folds"),
        ("dataset.folds=3 dataset.fold=3", "from 0 to 2"),
        ("dataset.folds=3 dataset.fold=0 dataset.held_out=east", "give one"),
        ("dataset.held_out=nort", "did you mean north"),
        ("dataset.held_out=7", "east, north, west"),
        ("dataset.held_out=0 dataset.client=null", "natural clients"),
        ("baselines=true rounds=3 strategy=adacomm", "steps="),
    ],
)
def test_refusals(table, cli, given, words):
    assert words in cli(*TABLE, *given.split()).refused


def test_a_limit_of_training_examples_leaves_the_other_sets():
    whole, part = (
        build_dataset(compose(f"dataset.validation_fraction=0.1 {more}").cfg)
        for more in ("", "dataset.train_limit=100")
    )
    assert len(part.y_train) == 100 and len(part.y_train.unique()) == 10
    assert part.x_test.equal(whole.x_test) and part.x_val.equal(whole.x_val)


@pytest.mark.parametrize(
    "method",
    [
        *(
            pytest.param(f"strategy={name}", marks=pytest.mark.slow)
            for name in ("fedavg", "local_only", "ditto", "d_psgd")
        ),
        *("strategy=fine_tuned", "strategy=ifca", "strategy=async_local_sgd"),
        "strategy=fedper model=mlp model.batch_norm=true",
        "strategy=fedavg model=mlp model.batch_norm=true",
    ],
)
def test_predictions_are_those_of_the_evaluation(table, summary, here, method):
    model = [] if "mlp" in method else ["model=logistic"]
    summary(*TABLE[:3], *model, *method.split(), *QUICK, "evaluate.clients=true")
    stored, clients = load_predictions(here / "run/predictions.npz"), pd.read_csv("run/clients.csv")
    losses = np.logaddexp(0, stored.logit[0] * (1 - 2 * stored.target))
    each = pd.DataFrame({"loss": losses, "accuracy": stored.predicted[0] == stored.target})
    means = each.groupby(stored.client).mean()
    assert [*stored.names] == [*clients.name]
    assert means.to_numpy() == pytest.approx(clients[["loss", "accuracy"]].to_numpy(), rel=1e-5)


def test_a_study_by_two_commands(table, cli, here, capsys, monkeypatch):
    monkeypatch.setattr(write, "draw_plot", draw_plot)
    given = "strategy=fedprox", "strategy.mu=0.1", "dataset.folds=2", "dataset.fold=0,1"
    outcome = cli(*TABLE, *QUICK, *given, "baselines=true", "hydra.sweep.dir=study")
    assert outcome.code == 0 and "6 runs -> study" in outcome.out, outcome.err
    assert "\nstrategy=pooled dataset.fold=1  " in outcome.out, outcome.out
    report(["study", "--table", "study/t.md", "--across", "client", "--compare", "strategy"])
    lines = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert lines[0] == ["method", "east", "north", "west", "all"]
    assert [line[0] for line in lines[1:7]] == [
        "FedProx",
        "Pooled",
        "Each",
        "east",
        "north",
        "west",
    ]
    scores = pd.read_csv("study/by_client.csv").set_index(["strategy", "client"])
    assert scores.examples["pooled"].to_dict() == {"all": 600, **table.site.value_counts()}
    assert scores.auc["north alone", "north"] == scores.auc["local_only", "north"]
    assert scores.auc["north alone", "east"] != scores.auc["local_only", "east"]
    assert (scores.auc_low < scores.auc).all() and (scores.auc < scores.auc_high).all()
    assert all(
        (here / f"study/{name}.png").stat().st_size > 9999 for name in ("roc", "calibration")
    )


def coefficients(summary, *overrides):
    summary(*TABLE, *QUICK, "dataset.test_fraction=0", *overrides)
    ours = pd.read_csv("run/coefficients.csv", converters={"note": str})
    return ours.set_index(ours.column + ours.level.map(lambda text: text if pd.notna(text) else ""))


def assert_as_statsmodels(ours, frame, **options):
    fit = smf.logit("y ~ C(smokes, Treatment('never')) + weight", frame).fit(disp=0, **options)
    ours = ours.loc[["(intercept)", "smokesformer", "smokesnow", "weight"]]
    expected = np.c_[np.exp(fit.params), np.exp(fit.conf_int()), fit.pvalues]
    assert ours[["odds_ratio", "low", "high", "p"]].to_numpy() == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize(
    "more", ["", "partition=redundant dataset.client=null dataset.drop=[site]"]
)
def test_odds_ratios_are_those_of_a_pooled_regression(table, summary, more):
    ours = coefficients(summary, *more.split())
    assert_as_statsmodels(ours, table)
    assert ours.against["smokesnow"] == "never" and len(ours) == 4


def test_visits_of_one_patient_widen_the_intervals(table, summary, here):
    with_patients(table, here)
    groups = {"groups": pd.factorize(table.patient)[0]}
    ours = coefficients(summary, "dataset.group=patient")
    assert_as_statsmodels(ours, table, cov_type="cluster", cov_kwds=groups)


def test_columns_that_separate_or_repeat_have_no_number(table, summary, here):
    rare = np.flatnonzero(table.y == 1)[:9]
    table.assign(
        pounds=np.round(2.5 * table.weight, 4), arrest=np.where(table.index.isin(rare), "yes", "no")
    ).to_csv(here / "t.csv", index=False)
    ours = coefficients(summary)
    assert "separates" in ours.note["arrestyes"] and "collinear with" in ours.note["pounds"]
    assert ours.odds_ratio[["arrestyes", "pounds"]].isna().all()
    assert_as_statsmodels(ours, table.drop(rare))


def test_classes_that_are_separated_altogether_have_no_numbers(table, summary, here):
    table.assign(y=(table.weight > 80).astype(int)).to_csv(here / "t.csv", index=False)
    assert coefficients(summary).odds_ratio.isna().all()


def test_a_private_run_stores_neither(table, cli, here):
    public = {"target": {"y": [0, 1]}, "columns": {"weight": [30, 150]}}
    (here / "public.json").write_text(json.dumps(public))
    private = "privacy=example", "privacy.noise=1", "dataset.preparation=public.json"
    outcome = cli(*TABLE, *QUICK, *private, "hydra.run.dir=run")
    assert outcome.code == 0 and "coefficients.csv is not written with privacy=" in outcome.out, (
        outcome.err
    )
    stored = {path.name for path in (here / "run").iterdir()}
    assert not stored & {"coefficients.csv", "predictions.npz", "checkpoint"}
    assert "data_sha256" not in (here / "run/summary.json").read_text()


def test_few_groups_give_no_intervals(table, summary, here):
    table.assign(ward=[f"ward {row % 9}" for row in table.index]).to_csv("t.csv", index=False)
    ours = coefficients(summary, "dataset.group=ward")
    assert ours.odds_ratio.notna().all() and ours[["low", "high", "p"]].isna().all(axis=None)
    assert ours.note["weight"].startswith("9 groups")


def test_missing_values_are_counted_and_are_no_reference(table, summary):
    gaps = table.assign(smokes=table.smokes.where(table.index >= 300))
    gaps.assign(weight=table.weight.where(table.index < 560)).to_csv("t.csv", index=False)
    ours = coefficients(summary)
    assert ours.against["smokes(missing)"] == "never" and ours.filled["weight"] == 40


def test_the_result_of_a_held_out_site_is_that_on_the_site(table, cli, here, capsys):
    given = "dataset.held_out=east,west", "dataset.validation_fraction=0.2", "lr=0.1,1"
    assert cli(*TABLE, *QUICK, *given, "baselines=true", "hydra.sweep.dir=s").code == 0
    report(["s", "--only", "lr=1", "--only", "strategy=local_sgd", "--table", "t.md", "--out", "o"])
    done = json.loads((here / "s/1/summary.json").read_text())
    head, east, _ = cells(here / "o/t.md")
    assert head[:2] == ["held_out", "test accuracy"] and "clients" not in head[2]
    assert float(east[1]) == pytest.approx(done["test_accuracy"], abs=1e-4)
    # Clients that train alone choose by the validation set, too.
    report(["s", "--best", "lr", "--across", "client", "--table", "t.md"])
    head, *rows = cells(here / "t.md")
    assert head == ["method", "east", "west"] and ["east alone", "-"] in [row[:2] for row in rows]


def test_runs_on_a_table_that_has_changed_stay_apart(table, cli, here, capsys):
    sweep = "-m", *TABLE, *QUICK, "seed=0,1", "evaluate.clients=true", "hydra.sweep.dir=s"
    assert cli(*sweep).code == cli(*sweep, "strategy=fedavg").code == 0
    report(["s", "--compare", "strategy"])
    table.assign(weight=table.weight + 30 * table.y).to_csv("t.csv", index=False)
    assert "the data have changed between runs" in cli(*sweep, "strategy=fednova").err
    report(["s", "--compare", "strategy"])
    (row,) = pd.read_csv("s/comparison.csv").itertuples()
    assert {row.a, row.b} == {"local_sgd", "fedavg"}


def test_a_limit_of_training_examples_leaves_all_clients(table):
    assert {*table.site[rows_of("dataset.train_limit=12")[0]]} == {*table.site}
