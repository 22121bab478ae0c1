"""Which resolved settings get a column, and which only follow from others."""

import csv
from itertools import product

import pytest
import yaml

from fedlocal.report.command import main
from fedlocal.report.ranking import rank_configurations
from fedlocal.report.tabular.results import build_group_table, build_paper_tables
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.report.folders import amended, cells, method_folder
from tests.support.report.tables import read_bold, read_texts, report

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("no_drawing")]


def add_run(sweep, method, *overrides, formulas=None, own=(), **options):
    """A run whose `own` overrides are under per_strategy, and whose `formulas` gave its values."""
    folder = method_folder(sweep, method, *overrides, *own, **options)
    listed = [f"+per_strategy.{method}.{one}" for one in own]
    amended(folder, overrides=[f"strategy={method}", *overrides, *own, *listed])
    (folder / ".hydra").mkdir()
    (folder / ".hydra/config.yaml").write_text(yaml.safe_dump(formulas or {}))


def list_shown(sweep, **options):
    found = report(sweep, **options)
    return [column.heading for column in build_paper_tables(found).results.settings]


def read_csv(path):
    return [*csv.DictReader(path.read_text().splitlines())]


def count_rankings(sweep):
    return len(rank_configurations(report(sweep, target=0.8)).conditions)


def test_a_key_of_one_method_has_a_column_only_on_request(tmp_path):
    add_run(tmp_path, "fedavg", accuracies=(0.5,))
    add_run(tmp_path, "fedprox", own=["strategy.mu=0.1", "lr=0.3"])
    table = build_paper_tables(report(tmp_path)).results
    assert [column.heading for column in table.settings] == ["method"]
    assert "strategy.mu: 0.1 (FedProx); lr: 0.1 (FedAvg), 0.3 (FedProx)." in " ".join(table.notes)
    against = "--compare", "strategy", "--against", "fedprox strategy.mu=0.1"
    file = tmp_path / "t.md"
    main([str(tmp_path), "--table", str(file), "--columns", "test_accuracy,lr", *against])
    assert cells(file) == [
        ["method", "lr", "test accuracy"], ["FedAvg", "0.1", "0.5"], ["FedProx", "0.3", "**0.9**"],
    ]  # fmt: skip
    for name in ("summary", "groups", "target"):
        assert [row["strategy.mu"] for row in read_csv(tmp_path / f"{name}.csv")] == ["", "0.1"]
    assert read_csv(tmp_path / "comparison.csv")[0]["b"] == "fedprox strategy.mu=0.1 lr=0.3"


def test_a_grid_of_one_method_keeps_its_column_and_hides_what_refers_to_it(tmp_path):
    add_run(tmp_path, "fedavg")
    for lr in (0.2, 0.3):
        formulas = {"strategy": {"mu": "${lr}"}}
        add_run(tmp_path, "fedprox", f"strategy.mu={2 * lr}", own=[f"lr={lr}"], formulas=formulas)
    assert list_shown(tmp_path) == ["method", "lr"]


@pytest.mark.parametrize("key", ["H=5", "model.hidden=3", "rate.warmup_steps=9", "lr=0.2"])
def test_a_key_that_only_one_command_states_keeps_its_column(tmp_path, key):
    add_run(tmp_path, "fedavg")
    add_run(tmp_path, "fedprox", key)
    assert len(list_shown(tmp_path)) == 2


def test_a_condition_of_one_method_stays_a_condition(tmp_path):
    add_run(tmp_path, "fedavg", accuracies=(0.5,))
    add_run(tmp_path, "fedprox", own=["K=8"])
    table = build_paper_tables(report(tmp_path)).results
    assert "K" in read_texts(table) and not read_bold(table).any(axis=None)


def test_a_length_that_refers_to_the_period_is_no_condition(tmp_path):
    for period in (2, 5):
        add_run(
            tmp_path, "a", f"steps={9 * period}", f"H={period}", formulas={"steps": "${f:${H}}"}
        )
    assert list_shown(tmp_path) == ["H"] and count_rankings(tmp_path) == 1
    assert list_shown(tmp_path, requested=["steps"]) == ["steps", "H"]


def test_a_link_does_not_hide_behind_a_variable(tmp_path):
    for speed in (1e6, 1e8):
        formulas = {"clock": {"bandwidth_bytes": "${speed}"}}
        add_run(
            tmp_path, "a", f"speed={speed}", f"clock.bandwidth_bytes={speed}", formulas=formulas
        )
    assert count_rankings(tmp_path) == 2


def test_a_key_of_a_file_can_be_a_column_like_a_swept_one(tmp_path):
    for method, (size, period) in product("ab", [("few", 6), ("many", 3)]):
        add_run(tmp_path, method, f"size={size}", config={"H": period})
    assert list_shown(tmp_path) == ["size", "method"]
    main([str(tmp_path), "--across", "H", "--table", str(tmp_path / "t.md")])
    assert cells(tmp_path / "t.md")[0][-2:] == ["H = 6", "H = 3"]


@pytest.mark.parametrize(
    ("formula", "sizes"),
    [("${add:1,${seed}}", [2]), ("${oc.env:START}${seed}", [1, 1]), ("${H}", [1, 1])],
)
def test_values_that_are_computed_from_the_seed_are_averaged(tmp_path, formula, sizes):
    formulas = {"lr": formula, "strategy": {"lr": "${lr}"}}
    for seed in (0, 1):
        values = f"seed={seed}", f"lr={seed + 1}"
        add_run(tmp_path, "a", *values, config={"strategy": {"lr": seed + 1}}, formulas=formulas)
    assert [group.size for group in report(tmp_path).groups] == sizes


def test_two_formulas_of_the_seed_are_two_groups(tmp_path):
    for offset, seed in product((10, 20), (0, 1)):
        formulas = {"partition": {"seed": f"${{add:{offset},${{seed}}}}"}}
        add_run(tmp_path, "a", f"seed={seed}", f"partition.seed={offset + seed}", formulas=formulas)
    found = [(group.size, group.settings["partition.seed"]) for group in report(tmp_path).groups]
    assert found == [(2, "${add:10,${seed}}"), (2, "${add:20,${seed}}")]


def test_the_seeds_of_a_baseline_are_one_group_whatever_its_own_period(tmp_path):
    for seed, period in enumerate([{"at": 3}, {}]):
        config = {"period": period, "baselines": [["rounds=3", "period=epochs"]]}
        add_run(tmp_path, "local_only", f"seed={seed}", config=config)
    assert [group.size for group in report(tmp_path).groups] == [2]


def test_a_sweep_whose_names_refer_to_the_seed_has_means(cli, here):
    quick = "dataset=synthetic", "model=logistic", "K=2", "rounds=1", "device=cpu"
    outcome = cli("-m", *quick, "seed=0,1", "H=1,2", "name=run${seed}", "hydra.sweep.dir=out")
    assert outcome.code == 0, outcome.err
    rows = read_csv(here / "out/groups.csv")
    assert [(row["H"], row["seeds"]) for row in rows] == [("1", "0 1"), ("2", "0 1")]


@pytest.mark.parametrize("key", ["name", "batch_size"])
def test_what_follows_a_tuned_key_does_not_split_its_choice(tmp_path, key):
    for period, accuracy in ((2, 0.5), (5, 0.9)):
        values = f"H={period}", f"{key}={period}"
        add_run(tmp_path, "a", *values, formulas={key: "${H}"}, accuracies=(accuracy,))
    (group,) = report(tmp_path, best=["H"], by="test_accuracy").groups
    assert group.all_settings["H"] == group.all_settings[key] == "5"


def test_a_key_of_a_users_class_belongs_to_that_method(tmp_path):
    add_run(tmp_path, "fedavg", accuracies=(0.5,))
    add_run(tmp_path, "mine.Mine", own=["H=20"])
    table = build_paper_tables(report(tmp_path)).results
    assert [*read_bold(table)["test accuracy"]] == [False, True]
    assert "H: 10 (FedAvg), 20 (Mine)" in " ".join(table.notes)


def test_files_that_follow_a_variable_and_the_seed_stay_conditions(tmp_path):
    formulas = {"file": "${site}${seed}", "dataset": {"path": "${file}.csv"}}
    for site, seed in product(("easy", "hard"), (0, 1)):
        values = f"site={site}", f"seed={seed}", f"dataset.path={site}{seed}.csv"
        add_run(tmp_path, "a", *values, formulas=formulas, config={"file": f"{site}{seed}"})
    paths = [group.settings["dataset.path"] for group in report(tmp_path).groups]
    assert paths == ["easy${seed}.csv", "hard${seed}.csv"] and count_rankings(tmp_path) == 2


def test_a_link_that_only_coincides_with_the_period_stays_a_condition(tmp_path):
    for period, link in ((5, 0.001), (20, 1)):
        values = f"H={period}", f"link={link}", f"clock.latency_seconds={link}"
        add_run(tmp_path, "a", *values, formulas={"clock": {"latency_seconds": "${link}"}})
    assert count_rankings(tmp_path) == 2


def test_the_link_of_one_method_keeps_its_column(tmp_path):
    add_run(tmp_path, "fedavg")
    add_run(tmp_path, "fedprox", own=["clock.latency_seconds=0"])
    assert list_shown(tmp_path) == ["method", "latency_seconds"]


def test_a_requested_setting_is_not_the_metric_of_its_name(tmp_path):
    add_run(tmp_path, "fedavg", "n=100", columns={"lr": (0.1, 0.01, 0.001)})
    add_run(tmp_path, "fedprox", "n=100", own=["lr=0.3"], columns={"lr": (0.3, 0.03, 0.003)})
    found = report(tmp_path)
    table = build_paper_tables(found, ["lr", "test_accuracy"]).results
    assert [*read_texts(table)["lr"]] == ["0.1", "0.3"] and len(table.results) == 1
    assert [*read_texts(build_group_table(found))["n"]] == ["1", "1"]
