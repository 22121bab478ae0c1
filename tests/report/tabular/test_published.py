"""Recipes that carry published results, and the table that compares runs with them."""

import csv
import json
from math import isnan
from pathlib import Path

import numpy as np
import pytest

from fedlocal import FinishedRun, read_rows
from fedlocal.report.command import main as report
from fedlocal.report.tabular.published import compute_run_statistic
from fedlocal.settings.compose import build_run_metadata, compose
from fedlocal.settings.errors import ConfigError
from fedlocal.utils.published import PublishedResult

pytestmark = pytest.mark.extended

RECIPE = """# @package _global_
defaults:
  - override /model: logistic
  - override /strategy: fedavg
K: 3
H: 2
rounds: 4
per_strategy:
  fedprox: {lr: 0.05}
published:
  recipe: paper
  deviations: [Batches are <b>shuffled</b> differently.]
  sources:
    - source: Paper
      url: https://example.org/paper
      statistic: best
      results:
        strategy=fedavg partition.alpha=0.1: [68.5, 2.8]
        strategy=fedprox partition.alpha=0.1: 70.25
        strategy=fedavg partition.alpha=1: 80
    - source: Other
      results:
        strategy=fedavg partition.alpha=0.1: 60
hydra:
  sweeper:
    params: {strategy: "fedavg,fedprox", seed: "0,1"}
"""


def write_recipe(folder, text=RECIPE):
    """Write a recipe, and return the overrides that choose it."""
    (folder / "mine/experiment").mkdir(parents=True)
    (folder / "mine/experiment/paper.yaml").write_text(text)
    return ["experiment=paper", f"hydra.searchpath=[file://{folder}/mine]"]


@pytest.fixture(scope="module")
def recipe(tmp_path_factory):
    """The unchanged recipe in one folder, since the tests cache compositions by their paths."""
    return write_recipe(tmp_path_factory.mktemp("recipe"))


def record(recipe, typed=""):
    return build_run_metadata(compose(f"{' '.join(recipe)} {typed}"))["published"]


def state_shape(here, shape):
    stated = RECIPE.replace("  deviations:", f"  examples: {shape}\n  deviations:")
    return write_recipe(here, stated)


def table(folder):
    with (folder / "published.csv").open() as file:
        return [*csv.DictReader(file)]


def test_a_sweep_ends_with_the_published_values_and_the_differences(cli, here, recipe, capsys):
    outcome = cli("-m", *recipe, "hydra.sweep.dir=s")
    assert outcome.code == 0, outcome.err
    accuracies = [[row["test_accuracy"] for row in read_rows(here / f"s/{n}")] for n in range(4)]
    best, last = 100 * np.max(accuracies, axis=1), 100 * np.array(accuracies)[:, -1]
    expected = [
        ("fedavg", "Paper", best[:2].mean(), 68.5),
        ("fedavg", "Other", last[:2].mean(), 60),
        ("fedprox", "Paper", best[2:].mean(), 70.25),
    ]
    for row, (method, source, ours, value) in zip(table(here / "s"), expected, strict=True):
        assert (row["strategy"], row["source"], row["changed"]) == (method, source, "")
        found = [float(row[key]) for key in ("ours", "published", "difference")]
        assert found == pytest.approx([ours, value, ours - value])
    report(["s", "--html"])
    for text in (outcome.out, capsys.readouterr().out, (here / "s/report.html").read_text()):
        assert "68.50 ± 2.80" in text and "60.0" in text
        assert f"{best[2:].mean() - 70.25:+.2f}" in text
        assert "https://example.org/paper" in text and "shuffled" in text
    assert "<b>shuffled" not in (here / "s/report.html").read_text()


def test_a_comparison_that_predates_a_revision_is_removed(cli, here, recipe, capsys):
    assert "older" not in cli("-m", *recipe, "seed=0", "rounds=1", "hydra.sweep.dir=s").err
    report(["s", "--compare", "strategy"])
    assert "older" not in capsys.readouterr().err
    assert "removed" not in cli("resume=s").err and (here / "s/comparison.tex").exists()
    for revision in ("rounds=2", "without.rounds=2"):
        assert "removed comparison.csv, " in cli("resume=s", revision).err
        assert not [*here.glob("s/comparison.*")]
        report(["s", "--compare", "strategy"])
    assert cli(*recipe, "strategy=fedavg", "seed=1", "rounds=1", "hydra.run.dir=s/more").code == 0
    report(["s"])
    assert "comparison.* are older than some of the runs" in capsys.readouterr().err


def test_a_changed_setting_replaces_the_difference(cli, here, recipe):
    outcome = cli("-m", *recipe, "strategy=fedprox", "seed=0", "H=2,3", "hydra.sweep.dir=s")
    same, changed = table(here / "s")
    assert same["difference"] and (changed["difference"], changed["changed"]) == ("", "H=3")
    assert "changed: H=3" in outcome.out


def test_a_deviation_of_unknown_size_replaces_the_difference(cli, here):
    stated = "  incomparable: [strategy=fedprox: Its mu is unknown.]\n  sources:"
    recipe = write_recipe(here, RECIPE.replace("  sources:", stated))
    outcome = cli("-m", *recipe, "seed=0", "hydra.sweep.dir=s")
    *same, other = table(here / "s")
    assert all(row["difference"] and not row["incomparable"] for row in same)
    assert (other["difference"], other["incomparable"]) == ("", "Its mu is unknown.")
    assert outcome.out.count("not comparable") == 1
    assert "Not comparable: Its mu is unknown." in outcome.out


def test_stored_runs_show_no_misleading_difference(cli, here, recipe):
    cli("-m", *recipe, "strategy=fedprox", "seed=0", "hydra.sweep.dir=s")
    summary = json.loads((here / "s/0/summary.json").read_text())
    (here / "s/0/SHA256SUMS").unlink()
    for name, version, comparable in (
        ("mcmahan_mnist", "0.5.0", False),
        ("niid_bench_cifar10", "0.6.0", True),
        ("flamby_heart", "0.5.0", True),
        ("paper", "0.5.0", True),
    ):
        summary["published"]["recipe"], summary["versions"]["fedlocal"] = name, version
        summary["format"] = 5
        (here / "s/0/summary.json").write_text(json.dumps(summary))
        report(["s"])
        (row,) = table(here / "s")
        assert row["ours"], name
        assert bool(row["difference"]) == comparable != bool(row["incomparable"]), name


def test_compare_uses_the_metric_of_the_recipe(cli, here):
    stated = RECIPE.replace("statistic: best", "metric: train_loss")
    recipe = write_recipe(here, stated)
    cli("-m", *recipe, "seed=0", "hydra.sweep.dir=s")
    for flags, metric in ([], "train_loss"), (["--columns", "test_loss"], "test_loss"):
        report(["s", "--compare", "strategy", *flags])
        with (here / "s/comparison.csv").open() as file:
            assert {row["metric"] for row in csv.DictReader(file)} == {metric}


def test_a_short_run_that_is_extended_follows_the_protocol(cli, recipe):
    assert "changed: rounds=2" in cli(*recipe, "rounds=2", "hydra.run.dir=r").out
    extended = cli("resume=r", "rounds=4").out
    assert "68.5" in extended and "changed" not in extended


@pytest.mark.parametrize(
    ("typed", "changed"),
    [
        ("seed=7 device=cpu runtime=loop name=x checkpoint.every=1 partition.seed=3", []),
        ("K=3 strategy.lr=0.1 steps=5 stop_at_steps=false model=logistic", []),
        ("strategy=fedprox lr=0.05", []),
        ("strategy=fedprox lr=0.1", ["lr=0.1"]),
        ("rounds=200", ["rounds=200"]),
        ("model=mlp strategy.momentum=0.9", ["model=mlp", "strategy.momentum=0.9"]),
        ("rate=cosine dataset.limit=100", ["rate=cosine", "dataset.limit=100"]),
        ("+per_strategy.fedavg.lr=0.3", ["lr=0.3"]),
    ],
)
def test_what_counts_as_a_change(recipe, typed, changed):
    assert record(recipe, typed)["changed"] == changed


@pytest.mark.parametrize("count", [1438, 1500])
def test_files_with_other_examples_are_a_change(summary, here, count):
    recipe = state_shape(here, [count, 64])
    run = summary(*recipe)
    held = round(sum(run["client_weights"]))
    other = f"the training examples ([{held}, 64] in place of [{count}, 64])"
    assert run["published"]["changed"] == [other] * (count != held)


def test_the_settings_select_the_result(recipe):
    def values(typed):
        return [one["value"] for one in record(recipe, typed)["results"]]

    assert values("partition.alpha=1.0") == [80]
    assert values("partition.alpha=2") == values("strategy=scaffold") == []


def test_an_experiment_that_extends_a_recipe_is_compared_with_the_recipe(here):
    longer = "# @package _global_\ndefaults: [paper]\nH: 7\n"
    recipe = write_recipe(here)
    (here / "mine/experiment/longer.yaml").write_text(longer)
    assert record(["experiment=longer", recipe[1]])["changed"] == ["H=7"]


@pytest.mark.parametrize(
    ("count", "text"),
    [(30, "with 7 test images"), (31, "changed: the training examples ([31, 1, 8, 8] in place")],
)
def test_images_from_an_npz_file(cli, here, count, text):
    recipe = state_shape(here, [30, 1, 8, 8])
    x, y = np.random.default_rng(0).random((count + 7, 1, 8, 8)), np.arange(count + 7) % 3
    np.savez("a.npz", x_train=x[:count], y_train=y[:count], x_test=x[count:], y_test=y[count:])
    outcome = cli(*recipe, "dataset=npz", "dataset.path=a.npz")
    assert text in " ".join(outcome.out.split()) and ("changed" in outcome.out) == (count != 30)


def test_an_npz_file_without_test_images_counts_none(summary, here):
    recipe = state_shape(here, [30, 1, 8, 8])
    np.savez("a.npz", x_train=np.random.default_rng(0).random((30, 1, 8, 8)), y_train=[0, 1] * 15)
    run = summary(*recipe, "dataset=npz", "dataset.path=a.npz", "rounds=1")
    assert run["published"]["npz_test_examples"] == 0


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, 70),
        ({"round": 5}, 90),
        ({"round": 7}, None),
        ({"statistic": "best"}, 90),
        ({"statistic": "smoothed", "smoothing": 0.75}, 0.75 * (0.75 * 50 + 0.25 * 90) + 0.25 * 70),
        ({"statistic": "rounds_to_target", "target": 0.9}, 4),
        ({"statistic": "rounds_to_target", "target": 0.95}, None),
    ],
)
def test_statistics(options, expected):
    values = [None, 0.5, None, 0.9, None, 0.7]
    rows = [{"round": at, "test_accuracy": x} for at, x in enumerate(values, 1)]
    found = compute_run_statistic(
        FinishedRun(Path(), "", rows, {}), PublishedResult("", 1, **options)
    )
    assert isnan(found) if expected is None else found == pytest.approx(expected)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("statistic: best", "statistic: top", "statistic must be one of last, best"),
        ("statistic: best", "statistic: rounds_to_target", "target must be"),
        ("statistic: best", "statistics: best", "statistics"),
        ("70.25", "high", "a result must be"),
        ("  recipe: paper\n", "", "recipe must be the name"),
    ],
)
def test_a_malformed_block_is_refused(here, old, new, message):
    recipe = write_recipe(here, RECIPE.replace(old, new))
    with pytest.raises(ConfigError, match=f"the block published of the experiment: .*{message}"):
        record(recipe)


def test_other_runs_have_no_published_results(cli, here):
    outcome = cli("-m", "K=2", "rounds=1", "hydra.sweep.dir=s")
    summary = json.loads((here / "s/0/summary.json").read_text())
    assert "published" not in summary
    assert not (here / "s/published.csv").exists() and "difference" not in outcome.out


def test_a_deviation_may_belong_to_one_method(here):
    entries = "[{strategy=fedprox: Another mu.}, {Of all: full batches.}, "
    text = RECIPE.replace("deviations: [", f"deviations: {entries}")
    recipe = write_recipe(here, text)
    shared = ["Of all: full batches.", "Batches are <b>shuffled</b> differently."]
    assert record(recipe)["deviations"] == shared
    assert record(recipe, "strategy=fedprox")["deviations"] == ["Another mu.", *shared]


def test_a_run_without_a_published_result_says_so_and_names_its_optimizer(cli, recipe):
    outcome = cli(*recipe, "strategy=fedadam", "inner=adam", "period=epochs", "rounds=1")
    assert "fedadam with adam, 1 local epoch, 1 round" in outcome.out
    assert "the recipe has no published result for this method" in outcome.out
