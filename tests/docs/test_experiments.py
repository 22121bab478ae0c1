"""Pages of the experiments: built from the results, which the commands give again."""

import re
import subprocess
import sys
from importlib import import_module
from itertools import product
from math import nan
from pathlib import Path
from types import ModuleType

import pandas as pd
import pytest
import torch

import fedlocal
import strategies
from fedlocal.data import digits
from tests.support.real_data import find_real_data

FOLDER = Path(__file__).parents[2] / "docs/evidence/findings"
# Files of the data sets that no package has, by the argument that names them on a page.
FILES = {
    "dataset.path=w8a": "w8a/w8a.gz",
    "dataset.path=input.txt": "tinyshakespeare/input.txt.gz",
    "dataset.root=DIR": ".",
}
# Parts of the sweeps that take hours, with all runs that the findings compare.
RANKED = ("strategy=local_sgd,feddyn,vrl_sgd,scaffold", "seed=0,1,2")
PARTS = {
    "family_table": RANKED,
    "family_table_mnist": RANKED,
    "vrl_sgd_mnist": ("strategy=minibatch_sgd,local_sgd,vrl_sgd", "seed=0"),
}


@pytest.fixture
def build(monkeypatch):
    monkeypatch.syspath_prepend(FOLDER)
    return import_module("build")


def names(build):
    return sorted(build.PAGES)


@pytest.mark.extended
def test_pages_are_built_from_the_results(build):
    assert names(build) == sorted({path.stem for path in FOLDER.glob("*.md")} - {"index"})
    for name in (*names(build), "index"):
        assert build.page(name) == (FOLDER / f"{name}.md").read_text(), (
            "run docs/evidence/findings/build.py"
        )


def test_a_shared_page_shows_its_experiments(build):
    for name, experiment in build.EXPERIMENTS.items():
        assert f"experiment={name}" in (FOLDER / f"{experiment.page or name}.md").read_text()


def test_a_best_value_at_the_edge_of_its_own_grid_is_marked(build):
    points = [("a", "1", 5), ("a", "2", 4), ("a", "10", nan), ("b", "1", 5), ("b", "2", 4)]
    ends = pd.DataFrame(points, columns=["strategy", "lr", "mean"]).assign(metric="loss")
    best = import_module("tuning").at_best(ends, ends, "lr", "loss", ["strategy", "lr"])
    assert best.query("metric == 'lr'")["mean"].tolist() == [2, 2]
    assert best.query("metric == 'at_edge'")["mean"].tolist() == [0, 1]


@pytest.mark.parametrize(
    ("peak", "best", "edges"), [(0.2, 0.2, set()), (0.8, 0.8, set()), (9, 1.6, {"lr"})]
)
def test_the_study_extends_a_grid_once_and_marks_its_edge(build, peak, best, edges):
    protocol = import_module("drift_study.protocol")

    def validate(setting, seed):
        assert seed not in protocol.REPORTED_SEEDS
        return -abs(setting.lr - peak) - abs(setting.clip_norm - 3)

    assert protocol.tune_method(protocol.METHODS["leak"], validate) == ((best, 3), edges)


def test_a_finding_that_is_not_seen(build):
    results = build.read("vrl_noniid")
    finding = build.EXPERIMENTS["vrl_noniid"].findings[0]
    wrong = finding._replace(lower=finding.higher, higher=finding.lower)
    outcomes = build.judge_findings([finding, wrong], "vrl_noniid", results)
    assert [one.verdict for one in outcomes] == ["yes", "**no**"]


def test_a_finding_has_the_best_learning_rate_unless_it_names_one(build):
    local = {"strategy": "local_sgd", "H": "10"}
    finding = import_module("experiment").Finding(
        "", "sim_seconds_to_target", local, local | {"lr": "0.1"}, 0.5
    )
    (outcome,) = build.judge_findings([finding], "overlap_time", build.read("overlap_time"))
    assert outcome.verdict == "yes"


def judge(lower, higher, metric="", **criterion):
    summarize = import_module("seed_values").summarize_seeds
    # The order of the seeds must not matter.
    sides = summarize(pd.Series(lower)), summarize(pd.Series(higher)[::-1])
    finding = import_module("experiment").Finding("", metric, {}, {}, **criterion)
    return import_module("verdicts").judge_finding(finding, *map(pd.Series, sides))


@pytest.mark.parametrize(("margin", "verdict"), [(0.5, "yes"), (0, "undecided"), (-4.5, "**no**")])
def test_a_verdict_needs_the_whole_paired_interval(build, margin, verdict):
    # The differences are -1, -2 and -3, and the t quantile is 4.303.
    outcome = judge([10, 50, 90], [11, 52, 93], margin=margin)
    assert outcome == (50, 52, pytest.approx(-2), "-2 (-4.48 to 0.484)", verdict)


def test_the_interval_of_a_ratio_is_logarithmic(build):
    assert judge([1, 10, 100], [2, 40, 800]).interval == "0.25 (0.0447 to 1.4)"


def test_a_missed_target_or_a_few_ties_decide_nothing(build):
    assert judge([1, 1.1, 1.2, nan], [9, 9, 9, 9]).verdict == "undecided"
    assert judge([1, 1, 1], [9, 9, 9]).verdict == "undecided"


def test_a_ratio_of_constant_bytes_is_exact(build):
    outcome = judge([1, 1, 1], [8, 8, 8], "megabytes")
    assert outcome == (1, 8, pytest.approx(0.125), "0.125 (exact)", "yes")
    assert judge([1, 1, nan], [8, 8, 8], "megabytes").verdict == "undecided"


@pytest.mark.parametrize(
    ("higher", "margin", "verdict"),
    [
        ([11, 51.1, 91], 0, "yes"),
        ([11, 51.1, 91], None, "undecided"),
        ([20, 101, 179], 0, "undecided"),
        ([20, 101, 179], None, "yes"),
    ],
)
def test_a_ratio_and_a_difference_have_their_own_intervals(build, higher, margin, verdict):
    assert judge([10, 50, 90], higher, margin=margin).verdict == verdict


def read_rows(text: str) -> list[list[str]]:
    """Return the cells of all rows of a text's tables."""
    return [line[2:-2].split(" | ") for line in text.splitlines() if line.startswith("| ")]


def read_part(build: ModuleType, name: str) -> str:
    """Return the generated part of an experiment, as its page has it."""
    page = build.EXPERIMENTS[name].page or name
    parts = build.PART.finditer((FOLDER / f"{page}.md").read_text())
    (part,) = (found[0] for found in parts if (found[2] or page) == name)
    return part


def test_each_stored_table_is_linked(build: ModuleType) -> None:
    for path in FOLDER.glob("results/*.csv"):
        assert f"](results/{path.name})" in read_part(build, path.stem)
    linked = re.findall(r"\]\((\S+\.csv)\)", (FOLDER / "drift_by_depth.md").read_text())
    assert {FOLDER / link for link in linked} == {*FOLDER.glob("drift_study/runs/*.csv")}


def test_the_index_explains_the_columns_of_the_stored_tables(build: ModuleType) -> None:
    explained = (FOLDER / "index.md").read_text().partition("## Stored tables")[2]
    assert all(f"`{column}`" in explained for column in import_module("result_table").NUMBERS)


def test_each_claim_has_a_short_caveat_and_findings_that_its_page_shows(build: ModuleType) -> None:
    for claim in import_module("claims").CLAIMS:
        shown = build.EXPERIMENTS[claim.experiment].findings
        assert all(finding in shown and finding.summary for finding in claim.findings), claim.text
        assert 0 < len(claim.caveat.split()) <= 15 and ". " not in claim.caveat, claim.text


def test_the_index_agrees_with_the_pages(build: ModuleType) -> None:
    claims = import_module("claims")
    index = {link: cells for link, *cells in read_rows((FOLDER / "index.md").read_text())}
    for claim in (claim for claim in claims.CLAIMS if build.has_results(claim.experiment)):
        verdict, comparison, caveat = index[claims.link_claim(claim)]
        assert not re.search(r"\d to -?\d", comparison), "intervals belong on the page"
        assert caveat == claim.caveat
        shown = {row[0]: row[-1] for row in read_rows(read_part(build, claim.experiment))}
        verdicts = {shown[finding.text] for finding in claim.findings} or {"not testable here"}
        assert verdict in verdicts and (verdict != "yes" or verdicts == {"yes"}), claim.text
        assert verdict == "**no**" or "**no**" not in verdicts, claim.text


def test_the_index_links_every_page(build: ModuleType) -> None:
    assert set(build.PAGES) <= set(re.findall(r"\]\((\w+)\.md", (FOLDER / "index.md").read_text()))


def test_a_row_shows_the_comparison_that_decides_its_verdict(build: ModuleType) -> None:
    holds = build.EXPERIMENTS["vrl_noniid"].findings[0]._replace(summary="{estimate:.2f}")
    fails = holds._replace(lower=holds.higher, higher=holds.lower)
    uncertain = holds._replace(factor=0.12, summary="{lower:.2f}")
    untestable = fails._replace(is_testable=False)
    for findings, expected in (
        ((holds,), ("yes", "0.12")),
        ((holds, uncertain), ("undecided", "0.02; too uncertain to decide")),
        ((holds, uncertain, fails), ("**no**", "8.11")),
        ((holds, untestable), ("not testable here", "8.11")),
        ((), ("not testable here", "none")),
    ):
        claim = import_module("experiment").Claim("", "vrl_noniid", findings, "")
        assert import_module("claims").judge_claim(claim) == expected


def test_no_claim_holds_against_a_baseline_at_the_edge_of_its_grid(build: ModuleType) -> None:
    claims = import_module("claims")
    for claim in claims.CLAIMS:
        name, tuned = claim.experiment, build.EXPERIMENTS[claim.experiment].tuned
        if tuned and claims.judge_claim(claim)[0] == "yes":
            findings = [one for one in claim.findings if tuned not in one.higher]
            edges = [one._replace(metric="at_edge") for one in findings]
            outcomes = build.judge_findings(edges, name, build.read(name))
            for finding, outcome in zip(findings, outcomes, strict=True):
                is_baseline_lower = "accuracy" in finding.metric
                assert not (outcome.lower if is_baseline_lower else outcome.higher), claim.text


@pytest.mark.extended
def test_full_batch_training_ends_at_the_logistic_minimum(build):
    data = digits()
    result = fedlocal.simulate(
        torch.nn.Linear(64, 10),
        [(data.x_train, data.y_train)],
        strategies.local_sgd(0.05, 400, momentum=0.9),
        rounds=1,
        batch_size=0,
        l2=0.1,
        progress=False,
    )
    minimum = import_module("measures").solve_logistic(0.1)
    assert result.history[-1]["train_objective"] == pytest.approx(minimum, abs=1e-6)


def test_values_read_off_curves(build):
    curves = import_module("curves")
    points = [
        ("local_sgd", "1", 1, 1.0), ("local_sgd", "1", 10, 0.1),
        ("local_sgd", "10", 1, 0.5), ("local_sgd", "10", 10, 0.5),
        ("adacomm", "10", 1, 0.5), ("adacomm", "10", 10, 0.2),
    ]  # fmt: skip
    results = pd.DataFrame(points, columns=["strategy", "H", "x", "mean"])
    results = results.assign(metric="train_loss", seeds=3, deviation=0.0)
    for name, add, expected in (
        ("way", curves.with_way_to("train_loss", 0.2), [10, nan, 10]),
        ("way", curves.with_way_to("train_loss", 0.5), [10, 1, 1]),
    ):
        found = add(results).query("metric == @name")["mean"]
        assert found.tolist() == pytest.approx(expected, nan_ok=True), name


def test_the_exponent_of_the_fewest_rounds(build):
    growth = import_module("round_growth")
    summarize = import_module("seed_values").summarize_seeds
    rows = []
    for root, period in product((16, 64, 256), (64, 1, 2, 8)):
        # With seed 0, the error doubles at H = T^(1/4), and with seed 1 at H = 3.
        errors = [1, 1] if period == 1 else [2 * period / root**0.5, 2 * period / 3]
        for metric, values in (("error", errors), ("local_steps", [root**2] * 2)):
            settings = {"root": str(root), "H": str(period), "metric": metric}
            rows.append(settings | summarize(pd.Series(values)))
    rounds = growth.count_rounds(pd.DataFrame(rows), "root", 2)
    assert rounds[0].to_dict() == pytest.approx({256: 64, 4096: 512, 65536: 4096}, rel=1e-5)
    assert rounds.apply(growth.fit_exponent).tolist() == pytest.approx([0.75, 1], rel=1e-5)
    assert growth.count_rounds(pd.DataFrame(rows), "root", 1000).isna().all(axis=None)


def test_runs_of_another_command_are_refused(build):
    check_command = import_module("result_table").check_command
    check_command("vrl_noniid", {"experiment", "strategy", "H"})
    with pytest.raises(SystemExit, match="given steps, which the command on its page does not"):
        check_command("vrl_noniid", {"experiment", "strategy", "steps"})


@pytest.mark.extended
def test_a_setting_that_a_formula_derives_is_no_column_of_the_results(build, tmp_path):
    name = "rounds_by_clients"
    arguments = f"-m experiment={name} sqrt_clients=2,4 H=32 seed=10,11 hydra.sweep.dir={name}"
    subprocess.run([sys.executable, "-m", "fedlocal", *arguments.split()], cwd=tmp_path, check=True)
    again = build.collect(tmp_path / name)
    assert import_module("result_table").settings_of(again) == ["sqrt_clients"]
    known = build.read(name).query("strategy == 'local_sgd' and H == '32'")
    parse_seeds = import_module("seed_values").parse_seeds
    new, old = (one.query("metric == 'error'")["values"].map(parse_seeds) for one in (again, known))
    for errors, stored in zip(new, old[:2], strict=True):
        # The table has six digits.
        assert errors.tolist() == pytest.approx(stored[[10, 11]].tolist(), rel=1e-5)


def others(build, again, known):
    """The settings whose ends are not those of the results, up to the spread over seeds."""
    keys = [*import_module("result_table").settings_of(known), "metric"]
    means = build.last_points(again).set_index(keys)["mean"]
    ends = build.last_points(known).set_index(keys).loc[means.index]
    allowed = 3 * ends.deviation + 0.01 * ends["mean"].abs()
    return means[(means - ends["mean"]).abs() > allowed]


def test_other_results_are_noticed(build):
    known = build.read("vrl_noniid")
    again = known.assign(mean=known["mean"] * 1.005)
    assert others(build, again, known).empty
    again.loc[again.index[-1], "mean"] *= 1.1
    assert len(others(build, again, known)) == 1


@pytest.mark.extended
def test_the_figure_of_the_theory_has_the_speedups_of_the_bound(build):
    results = build.chosen("stich_speedup", build.read("stich_speedup"))
    shown = results[results.metric == build.EXPERIMENTS["stich_speedup"].also]
    theory = shown.query("batch_size == '1'").set_index(["K", "H"])["mean"]
    assert theory["1", "1"] == pytest.approx(1)
    assert theory["4", "256"] == pytest.approx(0.091, abs=5e-4)


@pytest.mark.slow  # minutes each
@pytest.mark.parametrize("name", sorted(path.stem for path in (FOLDER / "results").glob("*.csv")))
def test_the_command_gives_the_results_again(build, name, tmp_path):
    if name == "scale_accuracy":
        find_real_data("FashionMNIST")
    for number, command in enumerate(build.commands(name)):
        for place, argument in enumerate(command):
            if file := FILES.get(argument):
                command[place] = f"{argument.partition('=')[0]}={find_real_data(file)}"
        if "-m" in command:
            command += [*PARTS.get(name, ()), f"hydra.sweep.dir={name}/{number}"]
        subprocess.run([sys.executable, "-m", *command], cwd=tmp_path, check=True)
    again, known = build.collect(tmp_path / name), build.read(name)
    assert others(build, again, known).empty
    for finding in build.EXPERIMENTS[name].findings:
        (new,), (old,) = (build.judge_findings([finding], name, one) for one in (again, known))
        assert new.verdict == old.verdict, finding.text
