"""Names of the user's methods, percentages and captions, in tables, figures and the page."""

import re

import pytest
from matplotlib.figure import Figure

from fedlocal import read_runs
from fedlocal.data.metadata import Vocabulary
from fedlocal.report import write
from fedlocal.report.command import main
from fedlocal.report.figures.heat_maps import build_heat_maps
from fedlocal.report.names import DisplayNames
from fedlocal.report.report import ReportOptions, build_report
from fedlocal.report.tabular.results import build_paper_tables
from fedlocal.report.webpage.charts import build_partition_charts
from fedlocal.report.webpage.page import build_curve_section
from partitions import Partition
from tests.support.released import find_stored
from tests.support.report.folders import cells, method_folder, run_folder
from tests.support.report.tables import read_texts


@pytest.fixture(autouse=True)
def without_overview_figures(monkeypatch):
    monkeypatch.setattr(write, "draw_training_curves", lambda *_: None)
    monkeypatch.setattr(write, "draw_heat_maps", lambda *_: None)


def add_run(sweep, method, *overrides, **options):
    """A run of a method; "own:PATH" is `strategy=own` with this target."""
    choice, _, target = method.partition(":")
    given = [f"strategy._target_={target}"] if target else []
    config = {"strategy": {"_target_": choice if "." in choice else f"strategies.{choice}"}}
    return method_folder(sweep, choice, *given, *overrides, config=config, **options)


def report(folder, percent=False, **options):
    return build_report(read_runs([folder]), ReportOptions(**options), percent)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("methods", "labels", "shown"),
    [
        ("fedavg mine.Mine", "", "FedAvg Mine"),
        ("fedavg own:mine.sharp", "", "FedAvg sharp"),
        ("fedavg own:mine.a own:mine.b my.code.C", "", "FedAvg a b C"),
        ("own:mine.a own:mine.b", "", "a b"),
        ("a.Mine own:b.Mine c.Other", "", "a.Mine b.Mine Other"),
        ("fedavg mine.FedAvg mine.FedProx", "", "FedAvg mine.FedAvg FedProx"),
        ("fedavg fedavg_lr0.1", "", "FedAvg fedavg_lr0.1"),
        ("fedavg own:mine.a", "own=X", "FedAvg X"),
        ("fedavg own:mine.a", "mine.a=X", "FedAvg X"),
        ("fedavg own:mine.a own:mine.b mine.C", "mine.a=X b=Y C=Z", "FedAvg X Y Z"),
    ],
)
def test_a_users_method_has_the_name_of_its_class_or_function(tmp_path, methods, labels, shown):
    for method in methods.split():
        add_run(tmp_path, method)
    found = report(tmp_path, labels=labels.split())
    table = read_texts(build_paper_tables(found, ["test_accuracy"]).results)
    assert [*table] == ["method", "test accuracy"] and [*table["method"]] == shown.split()
    assert [line["name"] for line in build_curve_section(found)["legend"]] == shown.split()
    assert found.heat_map_keys is None


def test_a_name_for_the_users_method_alone_replaces_its_function(tmp_path):
    add_run(tmp_path, "fedavg")
    add_run(tmp_path, "own:mine.ldawa", "name=L-DAWA")
    table = read_texts(build_paper_tables(report(tmp_path), ["test_accuracy"]).results)
    assert [*table] == ["method", "test accuracy"] and [*table["method"]] == ["FedAvg", "L-DAWA"]


def test_options_and_csv_files_keep_the_values_of_the_command(tmp_path):
    for method in ("fedavg", "own:mine.sharp"):
        add_run(tmp_path, method)
    main([str(tmp_path), "--compare", "strategy", "--against", "own"])
    assert cells(tmp_path / "comparison.md")[1][:2] == ["FedAvg", "sharp"]
    assert all(",own," in (tmp_path / f"{x}.csv").read_text() for x in ("summary", "comparison"))


def test_a_heat_map_has_a_row_for_each_of_the_users_methods(tmp_path):
    for method in ("fedavg", "own:mine.a", "own:mine.b"):
        for clients in (2, 4):
            add_run(tmp_path, method, f"K={clients}")
    found = report(tmp_path, percent=True)
    (one,) = build_heat_maps(found.groups, found.heat_map_keys, "test_accuracy", found.names).maps
    assert [[cell.text for cell in row] for row in one.table.rows] == [
        [method, "90.0", "90.0"] for method in ("FedAvg", "a", "b")
    ]


@pytest.fixture
def sweep(tmp_path):
    for method, accuracy in (("fedavg", 0.571), ("mine.Mine", 0.642)):
        for seed in (0, 1):
            add_run(tmp_path, method, f"seed={seed}", accuracies=(0.25, accuracy + seed / 100))
    return tmp_path


@pytest.mark.extended
def test_percent_in_tables(sweep, capsys):
    columns = "--columns", "test_accuracy,train_loss,rounds", "--target", "0.5"
    main([str(sweep), "--percent", *columns, "--table", f"{sweep}/t.md", "--compare", "strategy"])
    assert cells(sweep / "t.md")[:2] == [
        ["method", "test accuracy (%)", "train loss", "rounds to 50%"],
        ["FedAvg", "57.6 ± 0.7", "0.424 ± 0.007", "2"],
    ]
    assert cells(sweep / "comparison.md")[1][:5] == [
        "test accuracy (%)", "Mine", "FedAvg", "2", "7.10",
    ]  # fmt: skip
    for name, value in (("groups", "57.6 ± 0.7"), ("summary", "57.1")):
        heads, first, *_ = cells(sweep / f"{name}.md")
        assert first[heads.index("test accuracy (%)")] == value
    assert ",0.576," in (sweep / "groups.csv").read_text()
    main([str(sweep), "--percent", "--only", "seed=0"])
    assert re.search(r"test acc \(%\).*\n.* 57\.10 ", capsys.readouterr().out)


def test_only_fractions_are_converted():
    names = DisplayNames(percent=True)
    converted = "best_test_accuracy client_accuracy_worst10 test_macro_f1 test_top_k sensitivity"
    assert {*map(names.get_display_factor, converted.split())} == {100}
    assert {
        *map(names.get_display_factor, "client_accuracy_n test_loss auc test_r2 top_k".split())
    } == {1}


@pytest.mark.extended
def test_a_figure_for_a_paper_leaves_its_sentences_to_the_caption(sweep, monkeypatch, capsys):
    drawn = []
    monkeypatch.setattr(Figure, "savefig", lambda figure, *_, **__: drawn.append(figure))
    main([str(sweep), "--percent", "--figure", f"{sweep}/f.pdf", "--y", "test_accuracy"])
    (plot,), (legend,) = drawn[0].axes, drawn[0].legends
    assert legend.get_title().get_text() == ""
    assert capsys.readouterr().err == (
        "fedlocal-report: for the caption of f.pdf: lines: means over 2 seeds; bands: ± one"
        " standard deviation\n"
    )
    first, second = plot.get_lines()
    assert plot.get_ylabel() == "test accuracy (%)"
    assert first.get_ydata() == pytest.approx([25, 57.6])
    # The second method is the user's own.
    assert 2 * first.get_linewidth() == second.get_linewidth()
    assert (first.get_marker(), second.get_marker()) == ("o", "v")


def test_the_bytes_of_both_directions_share_a_unit(tmp_path):
    for method, down in (("fedavg", 805_600_000), ("scaffold", 1_611_200_000)):
        sent = {"uplink_bytes": (805_600_000,), "downlink_bytes": (down,)}
        add_run(tmp_path, method, accuracies=(0.5,), columns=sent)
    assert {"GB up", "GB down"} <= {*read_texts(build_paper_tables(report(tmp_path)).results)}


@pytest.mark.extended
def test_the_page_opens_with_the_results_and_has_one_name_for_each_method(sweep, monkeypatch):
    monkeypatch.setattr("plotly.offline.get_plotlyjs", str)
    main([str(sweep), "--html", "--percent"])
    page = (sweep / "report.html").read_text()
    assert re.findall('<section id="(.*?)"', page) == ["groups", "curves", "target", "runs"]
    assert "fedavg" not in page and "mine.Mine" not in page
    for part in page.split("<section")[1:]:
        assert ">FedAvg<" in part and ">Mine<" in part and "%" in part


@pytest.mark.parametrize(
    ("classes", "shown"),
    [(["cat", "<b>", "unused"], ["cat", "&lt;b&gt;"]), (["one"], None), ([], None)],
)
def test_partitions_have_the_names_of_the_classes(tmp_path, classes, shown):
    run = run_folder(tmp_path / "0", partition=Partition([[0, 1], [2, 3]]), labels=[0, 1, 0, 1])
    (run / "vocabulary.json").write_text(Vocabulary(classes=classes).to_json())
    (chart,) = build_partition_charts(read_runs([tmp_path]), [])
    assert chart.data[0].get("x") == shown


def test_partitions_of_a_table_have_the_values_of_its_target():
    table = find_stored("409c62e/folders/table/finished")
    assert build_partition_charts(read_runs([table]), [])[0].data[0]["x"] == ["ill", "well"]
