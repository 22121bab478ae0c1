"""Reports mark the methods whose bytes are not those of their papers."""

import pytest

import strategies
from fedlocal import read_runs
from fedlocal.report import write
from fedlocal.report.command import main
from fedlocal.report.report import ReportOptions, build_report
from tests.support.problems.least_squares import least_squares, simulate
from tests.support.report.folders import method_folder

pytestmark = pytest.mark.extended

NOTE = (
    ": bytes and simulated seconds are not those of the published method, whose workers exchange"
    " only compressed messages. This variant has a dense broadcast, unless downlink compresses it."
)


def write_run(folder, method, target=None, seed=0):
    config = {"strategy": {"_target_": target or f"strategies.{method}"}}
    method_folder(folder, method, f"seed={seed}", config=config)


def read_notes(folder, **options):
    return build_report(read_runs([folder]), ReportOptions(**options)).run_table_notes


def test_every_form_of_table_marks_the_rows_and_has_the_note(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(write, "draw_training_curves", lambda groups, path, *_: path.touch())
    for method in ("cser", "local_sgd", "power_sgd"):
        for seed in (0, 1):
            write_run(tmp_path, method, seed=seed)
    main([str(tmp_path), "--html", "--compare", "strategy", "--table", str(tmp_path / "t.tex")])
    files = [*tmp_path.glob("*.md"), *tmp_path.glob("*.tex"), tmp_path / "report.html"]
    texts = {file.name: file.read_text(encoding="utf-8") for file in files}
    note = f"CSER (variant), PowerSGD (variant){NOTE}"
    assert len(texts) == 10 and note in capsys.readouterr().out
    for name, text in texts.items():
        assert note in text, name
        if name.endswith(".tex"):
            printed = "".join(line for line in text.splitlines() if not line.startswith("%"))
            assert "CSER (variant)" in printed and "PowerSGD (variant)" in printed, name


@pytest.mark.parametrize(
    ("method", "target", "named"),
    [
        ("demo", None, ["DeMo"]),
        ("sparse_loco", None, ["SparseLoCo"]),
        ("rank_four", "strategies.power_sgd", ["rank_four"]),
        ("own", "strategies.cser.cser", ["cser"]),
        ("own", "mine.cser", []),
        ("double_compression", None, []),
    ],
)
def test_the_note_follows_the_function_of_a_run(tmp_path, method, target, named):
    write_run(tmp_path, method, target)
    assert read_notes(tmp_path) == [name + NOTE for name in named]


def test_a_relabeled_result_from_python_keeps_the_note(tmp_path):
    simulate(least_squares(), strategies.cser(), 1).save(tmp_path, strategy="cser")
    assert read_notes(tmp_path, labels=["cser=Baseline"]) == [f"Baseline{NOTE}"]
