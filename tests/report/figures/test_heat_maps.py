import json

import pytest
from matplotlib.image import imread

from fedlocal import read_runs
from fedlocal.report.figures import drawing
from fedlocal.report.figures.heat_maps import (
    HeatMap,
    HeatMaps,
    build_heat_maps,
    choose_heat_map_keys,
    draw_heat_maps,
)
from fedlocal.report.names import DEFAULT_NAMES
from fedlocal.report.report import ReportOptions, build_report
from fedlocal.report.selection.groups import group_runs
from fedlocal.report.tabular.results import build_paper_tables
from fedlocal.report.tabular.table import Column, Table
from fedlocal.utils.files.reading import read_json
from tests.support.report.folders import run_folder
from tests.support.report.tables import cells, read_texts

pytestmark = pytest.mark.extended


def groups(folder):
    return group_runs(read_runs([folder]))


def choose_keys(groups, requested):
    return choose_heat_map_keys(groups, DEFAULT_NAMES, requested)[0]


def test_means_over_seeds_in_the_order_of_numbers_and_no_run_no_cell(tmp_path):
    for number, (clients, steps, seed, best) in enumerate(
        [(10, 5, 0, 0.5), (10, 5, 1, 0.7), (9, 5, 0, 0.4), (10, 20, 0, 0.3)]
    ):
        run_folder(
            tmp_path / str(number), f"K={clients}", f"H={steps}", f"seed={seed}",
            accuracies=(0.1, best),
        )  # fmt: skip
    (one,) = build_heat_maps(groups(tmp_path), ("K", "H"), "test_accuracy").maps
    assert one.title == "" and one.values[1] == pytest.approx([0.6, 0.3])
    assert cells(one.table) == [
        ["K ↓  H →", "5", "20"],
        ["9", "0.400", ""],
        ["10", "0.600", "0.300"],
    ]


def test_a_map_for_each_setting_of_the_other_keys(tmp_path):
    number = 0
    for alpha in (1, 2):
        for clients, steps in ((2, 5), (3, 5), (2, 6)):
            name = tmp_path / str(number)
            run_folder(name, f"K={clients}", f"H={steps}", f"partition.alpha={alpha}")
            number += 1
    found = groups(tmp_path)
    # More values of another key do not matter where K and H vary.
    assert choose_keys(found, None) == ("K", "H")
    maps = build_heat_maps(found, ("K", "H"), "train_loss")
    assert [one.title for one in maps.maps] == ["alpha = 1", "alpha = 2"]
    assert choose_keys(found, "alpha, K") == ("partition.alpha", "K")
    maps = build_heat_maps(found, ("partition.alpha", "K"), "train_loss")
    assert [one.title for one in maps.maps] == ["H = 5", "H = 6"] and maps.keys == ["alpha", "K"]
    draw_heat_maps(maps, tmp_path / "heat.png")
    assert (tmp_path / "heat.png").read_bytes().startswith(b"\x89PNG")


def test_else_the_two_that_vary_most(tmp_path):
    grid = [(c, a, b) for c in (2, 3) for a in (1, 2, 3) for b in (0.1, 0.2, 0.3)]
    for number, (clients, alpha, lr) in enumerate(grid):
        run_folder(tmp_path / str(number), f"K={clients}", f"partition.alpha={alpha}", f"lr={lr}")
    assert choose_keys(groups(tmp_path), None) == ("partition.alpha", "lr")


def test_one_key_makes_no_map_and_a_wrong_one_is_refused(tmp_path):
    for clients in (2, 3):
        run_folder(tmp_path / str(clients), f"K={clients}", "lr=0.2")
    assert choose_keys(groups(tmp_path), None) is None
    with pytest.raises(ValueError, match=r"--heat must be two of the keys .*got 'K,lr'.*are K$"):
        choose_keys(groups(tmp_path), "K,lr")


def test_a_seed_that_diverged_is_said_and_not_left_out(tmp_path):
    for number, (clients, steps) in enumerate([(2, 5), (3, 6)]):
        run_folder(tmp_path / str(number), f"K={clients}", f"H={steps}", "seed=0")
    run_folder(tmp_path / "2", "K=3", "H=6", "seed=1", accuracies=(0.1, float("nan")))
    heat = build_heat_maps(groups(tmp_path), ("K", "H"), "test_accuracy")
    assert cells(heat.maps[0].table)[1:] == [["2", "0.900", ""], ["3", "", "diverged"]]
    draw_heat_maps(heat, tmp_path / "heat.png")


def test_a_search_over_real_numbers_is_no_heat_map(tmp_path):
    for number in range(41):
        run_folder(tmp_path / f"runs/{number}", f"lr={number + 0.5}", f"partition.alpha={number}")
    read = read_runs([tmp_path])
    report = build_report(read, ReportOptions())
    assert report.heat_map_keys is None
    assert report.notes == [
        "1 heat maps of 41 x 41 over lr, partition.alpha are too many to look at; at most 40 of"
        " 40 x 40 are drawn"
    ]
    with pytest.raises(ValueError, match="heat maps of 41 x 41"):
        build_report(read, ReportOptions(heat="lr,alpha"))


def test_a_very_large_picture_has_fewer_pixels(tmp_path, monkeypatch):
    monkeypatch.setattr(drawing, "MAX_PIXELS", 1e5)
    table = Table([Column.from_texts("", ["a " * 999])], [Column.from_texts("1", [""])])
    draw_heat_maps(
        HeatMaps("loss", ["K", "H"], [HeatMap("", table, [[0.5]])], 1), tmp_path / "a.png"
    )
    height, width, _ = imread(tmp_path / "a.png").shape
    assert 9e4 < height * width <= 1e5


def test_the_path_of_an_option_is_no_further_key(tmp_path):
    """Report on a sweep over `loss=mse,mae,own` with a target for the last."""
    options = {"mse": "fedlocal.MSE", "mae": "fedlocal.MAE", "own": "mine.loss"}
    for number, (loss, steps) in enumerate((loss, steps) for loss in options for steps in (1, 2)):
        target = f"loss._target_={options[loss]}"
        folder = run_folder(tmp_path / str(number), f"H={steps}", target, choices={"loss": loss})
        given = {"overrides": [f"H={steps}", f"loss={loss}", target]}
        (folder / "summary.json").write_text(json.dumps(read_json(folder / "summary.json") | given))
    found = build_report(read_runs([tmp_path]), ReportOptions())
    assert found.heat_map_keys is not None and not found.notes
    (heat,) = build_heat_maps(found.groups, found.heat_map_keys, "test_accuracy").maps
    assert (heat.title, len(heat.values) * len(heat.values[0])) == ("", 6)
    table = read_texts(build_paper_tables(found, ["test_accuracy"], ["loss"]).results)
    assert [*table] == ["H", "loss = mse", "loss = mae", "loss = own"] and len(table) == 2
