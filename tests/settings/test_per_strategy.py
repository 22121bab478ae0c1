"""`+per_strategy.NAME.KEY=VALUE`: each method of a sweep with its own settings."""

import json

import pytest

from fedlocal import read_runs
from fedlocal.report.report import ReportOptions, build_report
from fedlocal.report.selection.columns import split_comparison_keys
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError
from tests.support.sweep_reports import no_sweep_report  # noqa: F401 - a fixture

SMALL = "dataset=synthetic model=logistic K=3 H=2 rounds=3".split()
RECIPE = """# @package _global_
lr: 0.2
per_strategy:
  fedprox: {lr: 0.05, strategy: {mu: 0.5}}
  fedavg: {rate: exponential, rate.factor: 0.5}
"""


@pytest.fixture(scope="module")
def recipe(tmp_path_factory):
    folder = tmp_path_factory.mktemp("mine")
    (folder / "experiment").mkdir()
    (folder / "experiment/tuned.yaml").write_text(RECIPE)
    return f"experiment=tuned hydra.searchpath=[file://{folder}]"


def summaries(folder):
    return [json.loads(path.read_text()) for path in sorted(folder.glob("*/summary.json"))]


@pytest.mark.extended
@pytest.mark.usefixtures("no_sweep_report")
def test_each_method_gets_its_own_settings(cli, here, summary):
    own = "+per_strategy.fedprox.strategy.mu=0.5", "+per_strategy.fedavg.lr=0.01"
    outcome = cli("-m", *SMALL, "strategy=fedavg,fedprox", "lr=0.3", *own, "hydra.sweep.dir=s")
    assert outcome.code == 0, outcome.err
    plain = (
        summary(*SMALL, "strategy=fedavg", "lr=0.01"),
        summary(*SMALL, "strategy=fedprox", "lr=0.3", "strategy.mu=0.5"),
    )
    for run, expected in zip(summaries(here / "s"), plain, strict=True):
        assert run["params_sha256"] == expected["params_sha256"]
        assert run["config"] == expected["config"]
    assert "2 of 2 runs are in" in cli("resume=s").out
    assert "(finished before)" in cli("resume=s/0").out


@pytest.mark.extended
@pytest.mark.usefixtures("no_sweep_report")
def test_a_swept_setting_multiplies_only_the_runs_of_its_method(cli, here):
    own = "+per_strategy.fedprox.strategy.mu=0.1,0.5", "+per_strategy.fedprox.lr=0.01"
    cli("-m", *SMALL, "strategy=fedavg,fedprox", "lr=0.1,0.3", *own, "hydra.sweep.dir=s")
    found = [(x["config"]["lr"], x["config"]["strategy"].get("mu")) for x in summaries(here / "s")]
    assert found == [(0.1, None), (0.3, None), (0.01, 0.1), (0.01, 0.5)]


@pytest.mark.extended
def test_reports_compare_methods_with_their_own_schedules_and_periods(cli, here):
    own = (
        *("+per_strategy.fedavg.rate=exponential", "+per_strategy.fedavg.rate.factor=0.5"),
        "+per_strategy.fedprox.H=1",
    )
    grid = "strategy=fedavg,fedprox", "participation=1,0.67"
    outcome = cli("-m", *SMALL, *grid, *own, "hydra.sweep.dir=s")
    assert outcome.code == 0 and "are not compared" not in outcome.err
    report = build_report(read_runs([here / "s"]), ReportOptions())
    assert report.split_keys(report.groups) == (["strategy"], ["participation"])
    assert {*report.implied_keys} == {"rate", "rate.factor", "H"}
    # Asking for their columns makes no condition of them.
    report = build_report(report.runs, ReportOptions(requested=report.implied_keys))
    assert report.split_keys(report.groups).conditions == ["participation"]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("typed", "lr", "mu"),
    [
        ("", 0.05, 0.5),
        ("lr=0.7", 0.7, 0.5),
        ("strategy.mu=2", 0.05, 2),
        ("per_strategy.fedprox.lr=0.4", 0.4, 0.5),
        ("+per_strategy.fedprox.lr=0.4 lr=0.7", 0.4, 0.5),
    ],
)
def test_a_typed_key_overrides_the_recipe(recipe, typed, lr, mu):
    composed = compose(f"{recipe} strategy=fedprox {typed}")
    assert (composed.cfg.strategy.lr, composed.cfg.strategy.mu) == (lr, mu)
    again = compose(f"{recipe} {' '.join(composed.overrides[1:])}")
    assert again.cfg == composed.cfg and again.overrides == composed.overrides


@pytest.mark.extended
def test_the_settings_of_a_recipe_belong_to_their_method(cli, here, recipe):
    outcome = cli("-m", *recipe.split(), *SMALL, "strategy=fedavg,fedprox", "hydra.sweep.dir=s")
    assert outcome.code == 0 and "are not compared" not in outcome.err
    assert [run["config"]["lr"] for run in summaries(here / "s")] == [0.2, 0.05]
    groups = build_report(read_runs([here / "s"]), ReportOptions()).groups
    assert split_comparison_keys([group.settings for group in groups]) == (["strategy"], [])
    assert "(finished before)" in cli("resume=s/1").out


def test_a_recipe_chooses_a_group_for_one_method(recipe):
    assert compose(f"{recipe} strategy=fedavg").cfg.rate.factor == 0.5
    other = compose(f"{recipe} strategy=scaffold").cfg
    assert other.lr == 0.2 and "rate" not in other and "per_strategy" not in other


@pytest.mark.parametrize(
    ("typed", "message"),
    [
        ("+per_strategy.fedprx.lr=1", r"there is no strategy=fedprx \(did you mean fedprox"),
        ("+per_strategy.local_sgd.strategy.mu=1", "there is no key strategy.mu"),
        ("+per_strategy.local_sgd.strategy=fedavg", "strategy cannot be set for a single"),
        ("+per_strategy.lr=1", "per_strategy needs a strategy and a key"),
    ],
)
def test_mistakes_are_refused(typed, message):
    with pytest.raises(ConfigError, match=message):
        compose(typed)


def test_a_sweep_refuses_a_misspelled_method(cli):
    outcome = cli("-m", "strategy=fedavg,fedprox", "+per_strategy.fedporx.strategy.mu=0.01")
    assert "there is no strategy=fedporx (did you mean fedprox" in outcome.refused


@pytest.mark.extended
@pytest.mark.usefixtures("no_sweep_report")
def test_a_setting_of_a_method_that_does_not_run_is_named(cli):
    line = "+per_strategy.mime.lr=0.25 has no effect, because no run has strategy=mime"
    assert line in cli("-m", *SMALL, "strategy=fedavg,fedprox", line.split()[0]).out
    single = cli(*SMALL, "+per_strategy.slowmo.lr=0.25")
    assert "+per_strategy.slowmo.lr=0.25 has no effect" in single.out + single.err


@pytest.mark.extended
@pytest.mark.usefixtures("no_sweep_report")
def test_a_setting_of_one_method_of_a_sweep_is_not_called_unused(cli, caplog):
    outcome = cli("-m", *SMALL, "strategy=fedavg,fedprox", "+per_strategy.fedprox.lr=0.125")
    assert outcome.code == 0
    assert "has no effect" not in outcome.out + outcome.err + caplog.text


def test_the_name_is_no_variable():
    with pytest.raises(ConfigError, match="per_strategy needs a strategy and a key"):
        compose("+per_strategy=0.05 lr=${per_strategy}")
