"""Differences between methods against SciPy's, and the settings within which they are taken."""

import csv
import json

import numpy as np
import pytest
from scipy import stats

from fedlocal.report.analysis.uncertainty import (
    MetricSample,
    compare_paired,
    compute_paired_differences,
    compute_sign_flip_p_value,
    is_indistinguishable,
)
from fedlocal.report.command import main as report
from fedlocal.report.runs import Repeat
from fedlocal.report.selection.columns import split_comparison_keys
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.report.folders import amended, method_folder

pytestmark = pytest.mark.usefixtures("no_drawing")

RNG = np.random.default_rng(0)
RESULTS = {
    (method, steps): level + 0.01 * RNG.standard_normal(7)
    for steps in (5, 20)
    for method, level in (("local_sgd", 0.8), ("vrl_sgd", 0.9 - steps / 150), ("fedavg", 0.795))
}


def sweep(folder, results=RESULTS):
    for (method, steps), values in results.items():
        for seed, value in enumerate(values):
            method_folder(folder, method, f"H={steps}", f"seed={seed}", accuracies=(float(value),))
    return folder


def compared(folder, *options):
    report([str(folder), "--compare", "strategy", *options])
    with (folder / "comparison.csv").open(newline="") as file:
        return [*csv.DictReader(file)]


def sample(values):
    by_seed = {Repeat(seed, -1): float(value) for seed, value in enumerate(values)}
    return MetricSample(np.mean(values), np.std(values, ddof=1), len(values), by_seed)


def exact_p(each):
    signs = np.array(np.meshgrid(*[[-1, 1]] * len(each))).reshape(len(each), -1)
    return float(np.mean(np.abs(each @ signs) >= abs(each.sum()) - 1e-12))


@pytest.mark.extended
def test_intervals_and_p_within_each_setting(tmp_path):
    rows = compared(sweep(tmp_path))
    assert [*rows[0]][:9] == ["H", *"metric a b pairs difference low high p".split()]
    assert [row["H"] for row in rows] == ["5", "5", "20", "20"]
    for steps, two in ((5, rows[:2]), (20, rows[2:])):
        means = {name: values.mean() for (name, h), values in RESULTS.items() if h == steps}
        assert {row["a"] for row in two} == {max(means, key=means.get)}
        for row in two:
            a, b = RESULTS[row["a"], steps], RESULTS[row["b"], steps]
            expected = [
                (a - b).mean(),
                *stats.ttest_rel(a, b).confidence_interval(),
                exact_p(a - b),
            ]
            ours = [float(row[key]) for key in ("difference", "low", "high", "p_uncorrected")]
            assert ours == pytest.approx(expected, rel=1e-9) and row["pairs"] == "7"
        small, large = sorted(two, key=lambda row: float(row["p_uncorrected"]))
        first = min(1, 2 * float(small["p_uncorrected"]))
        assert float(small["p"]) == first
        assert float(large["p"]) == max(first, float(large["p_uncorrected"]))
    assert "VRL-SGD & Local SGD & 7 & \\textbf{0.0" in (tmp_path / "comparison.tex").read_text()


@pytest.mark.extended
def test_few_seeds_have_no_p_and_say_how_many_would_do(tmp_path):
    rows = compared(sweep(tmp_path, {key: values[:3] for key, values in RESULTS.items()}))
    assert {(row["p"], row["seeds_needed"]) for row in rows} == {("", "7")}
    assert "needs 7 seeds" in (tmp_path / "comparison.md").read_text()


@pytest.mark.extended
def test_seeds_that_one_method_lacks_are_no_pairs(tmp_path):
    (row,) = compared(sweep(tmp_path, {("a", 5): [0.5, 0.6, 0.9], ("b", 5): [0.4, 0.4]}))
    assert (row["pairs"], float(row["difference"])) == ("2", pytest.approx(0.15))


@pytest.mark.extended
def test_a_diverged_run_is_not_left_out_of_the_pairs(tmp_path):
    sweep(tmp_path, {("a", 5): [0.5, 0.6, 0.7], ("b", 5): [0.9, 0.9]})
    amended(method_folder(tmp_path, "b", "H=5", "seed=2"), divergence="lr")
    rows = compared(tmp_path, "--columns", "test_accuracy,uplink_bytes")
    assert [(row["a"], row["difference"], row["low"]) for row in rows] == [("a", "", "")] * 2


@pytest.mark.extended
def test_methods_in_different_settings_are_not_compared(tmp_path, capsys):
    with pytest.raises(SystemExit):
        compared(sweep(tmp_path, {("a", 5): [0.5, 0.6], ("b", 20): [0.4, 0.4]}))
    assert "--compare strategy,H" in capsys.readouterr().err
    (row,) = compared(tmp_path, "--compare", "strategy,H")
    assert (row["a"], row["b"]) == ("a H=5", "b H=20")


@pytest.mark.extended
@pytest.mark.parametrize("seeds", [1, 3])
def test_folds_have_the_wider_interval_and_no_p(tmp_path, seeds):
    values = {name: RNG.uniform(0.7, 0.9, (6, seeds)) + 0.05 * (name == "a") for name in "ab"}
    for name, table in values.items():
        for (fold, seed), value in np.ndenumerate(table):
            given = f"dataset.fold={fold}", f"seed={seed}"
            folder = method_folder(tmp_path, name, *given, accuracies=(float(value),))
            amended(folder, cross_validation={"fold": fold, "train": 500, "test": 100})
    (row,) = compared(tmp_path)
    each = (values[row["a"]] - values[row["b"]]).mean(1)
    error = np.sqrt(each.var(ddof=1) * (1 / 6 + 100 / 500))
    expected = stats.t.interval(0.95, 5, each.mean(), error)
    assert (float(row["low"]), float(row["high"])) == pytest.approx(expected)
    assert (row["pairs"], row["p"], row["seeds_needed"]) == ("6", "", "")


@pytest.mark.extended
def test_many_pairs_have_drawn_flips_that_repeat():
    each = RNG.standard_normal(18) + 0.4
    assert (
        compute_sign_flip_p_value(each)
        == compute_sign_flip_p_value(each)
        == pytest.approx(exact_p(each), abs=0.01)
    )


def test_one_method_does_not_differ_from_itself():
    rng = np.random.default_rng(1)
    results = np.round(360 * (0.9 + 0.01 * rng.standard_normal(12))) / 360
    halves = [[*map(sample, rng.permutation(results).reshape(2, 6))] for _ in range(100)]
    assert (
        sum(compute_sign_flip_p_value(compute_paired_differences(*two)) < 0.05 for two in halves)
        <= 10
    )
    assert sum(one.low <= 0 <= one.high for one in (compare_paired(*two) for two in halves)) >= 90


def test_without_common_seeds_the_interval_is_welchs():
    told = set()
    for shift in np.linspace(0, 3, 40):
        a, b = RNG.standard_normal(4) + shift, 0.3 * RNG.standard_normal(6)
        ours = is_indistinguishable(*(sample(one)._replace(values={}) for one in (a, b)))
        assert ours == (stats.ttest_ind(a, b, equal_var=False).pvalue >= 0.05)
        told.add(ours)
    assert told == {True, False}


@pytest.mark.parametrize(
    ("rows", "contenders", "conditions"),
    [
        ("strategy=a lr=1, strategy=b lr=2", "strategy lr", ""),
        ("strategy=a lr=1, strategy=a lr=2, strategy=b lr=1", "strategy", "lr"),
        (
            "strategy=a strategy.mu=1, strategy=a strategy.mu=2, strategy=b strategy.mu=",
            "strategy strategy.mu", "",
        ),
        ("strategy=a K=2, strategy=b K=4", "strategy", "K"),
        ("name=A H=1 K=2, name=B H=5 K=4", "name", "K"),
        ("attack=x mixing=a, attack=y mixing=a, attack=y mixing=b", "mixing", "attack"),
        ("K=2 H=1, K=2 H=5, K=4 H=1", "H", "K"),
        ("partition.alpha=1, partition.alpha=2", "", "partition.alpha"),
    ],
)  # fmt: skip
def test_contenders_and_conditions(rows, contenders, conditions):
    settings = [dict(one.split("=") for one in row.split()) for row in rows.split(", ")]
    assert split_comparison_keys(settings) == (contenders.split(), conditions.split())


@pytest.mark.extended
def test_a_method_without_h_is_compared_at_each(tmp_path):
    sweep(tmp_path, {("local_sgd", 5): [0.8, 0.7], ("local_sgd", 20): [0.6, 0.6]})
    for seed in (0, 1):
        folder = method_folder(tmp_path, "minibatch_sgd", "H=5", f"seed={seed}")
        amended(folder, used={"H": 1})
    rows = compared(tmp_path)
    assert [(row["H"], row["a"], round(float(row["difference"]), 2)) for row in rows] == [
        ("5", "minibatch_sgd", 0.15),
        ("20", "minibatch_sgd", 0.3),
    ]


def test_a_moved_target_makes_no_other_setting(tmp_path):
    for seed, target in enumerate(("fedlocal.rounds.options.goal.Goal", "fedlocal.Goal")):
        run = method_folder(tmp_path, "a", f"seed={seed}", config={"goal": {"_target_": target}})
        amended(run, format=7, versions={"fedlocal": "0.10.0"})
    report([str(tmp_path)])
    assert len((tmp_path / "groups.csv").read_text().splitlines()) == 2
    assert "options" in json.dumps([path.read_text() for path in tmp_path.glob("*/summary.json")])


@pytest.mark.extended
def test_what_is_missing_or_unequal_is_said(tmp_path, capsys):
    given = "dataset.folds=3", "dataset.fold=0"
    for method, seed, rounds in (("a", 0, 2), ("a", 1, 2), ("b", 0, 3)):
        folder = method_folder(tmp_path, method, *given, f"seed={seed}", accuracies=(0.5,) * rounds)
        amended(folder, cross_validation={"fold": 0, "train": 8, "test": 4})
    (tmp_path / "9").mkdir()
    (tmp_path / "9/origin.json").touch()
    compared(tmp_path)
    err = capsys.readouterr().err
    assert all(words in err for words in ("not finished", "1 of the 3 folds", "different seeds"))
    assert "local steps: 20 (a), 30 (b)" in (tmp_path / "comparison.tex").read_text()


@pytest.mark.extended
def test_every_method_against_a_named_baseline(tmp_path):
    rows = compared(sweep(tmp_path), "--against", "fedavg")
    assert [(row["H"], row["a"], row["b"]) for row in rows] == [
        (steps, method, "fedavg") for steps in ("5", "20") for method in ("local_sgd", "vrl_sgd")
    ]
    for row in rows:
        a, b = RESULTS[row["a"], int(row["H"])], RESULTS["fedavg", int(row["H"])]
        expected = [(a - b).mean(), *stats.ttest_rel(a, b).confidence_interval(), exact_p(a - b)]
        found = [float(row[key]) for key in ("difference", "low", "high", "p_uncorrected")]
        assert found == pytest.approx(expected, rel=1e-4)


@pytest.mark.parametrize(
    ("options", "says"),
    [
        (["--against", "fedavg"], "give both, as --compare strategy --against fedavg"),
        (["--compare", "strategy", "--against", "x"], "at H=5: local_sgd, vrl_sgd, fedavg; got x"),
    ],
)
def test_a_baseline_that_does_not_fit_is_refused(tmp_path, capsys, options, says):
    with pytest.raises(SystemExit, match="2"):
        report([str(sweep(tmp_path, {key: one[:1] for key, one in RESULTS.items()})), *options])
    assert says in capsys.readouterr().err


@pytest.mark.extended
@pytest.mark.each_value(keep=["6-float32", "5-float32"])
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("seeds", [2, 5, 6])
def test_a_few_equal_differences_are_not_significant(tmp_path, seeds, dtype):
    correct = 300 + 7 * np.arange(seeds, dtype=dtype)
    results = {("a", 5): (correct + 1) / 360, ("b", 5): correct / 360}
    (row,) = compared(sweep(tmp_path, results))
    text = (tmp_path / "comparison.md").read_text()
    is_few = seeds < 6
    assert (row["low"] == "") == ("give no interval" in text) == ("**" not in text) == is_few
    assert is_indistinguishable(*map(sample, results.values())) == is_few


def test_the_lower_of_two_fixed_costs_is_the_best_alone():
    assert not is_indistinguishable(sample([100, 100]), sample([200, 200]))
