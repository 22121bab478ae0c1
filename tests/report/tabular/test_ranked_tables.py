import numpy as np
import pytest

from fedlocal.report.command import main
from fedlocal.report.tabular.table import DAGGER_NOTE
from fedlocal.runs.results.predictions_file import Predictions
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.report.folders import amended, cells, method_folder

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("no_drawing")]
# Paired with a, the difference of b is 0.033 ± 0.287, and that of c is 0.233 ± 0.143.
ACCURACIES = {"a": (0.5, 0.7, 0.9), "b": (0.6, 0.6, 0.8), "c": (0.3, 0.5, 0.6)}


def read_column(file, heading):
    headings, *rows = cells(file)
    return [row[headings.index(heading)] for row in rows]


def test_groups_and_clients_are_ranked_by_paired_intervals(tmp_path):
    for method, accuracies in ACCURACIES.items():
        for seed, accuracy in enumerate(accuracies):
            folder = method_folder(tmp_path, method, f"seed={seed}", accuracies=(accuracy,))
            hits = np.arange(10) < round(10 * accuracy)
            Predictions(
                names=np.array(["east", "west"]),
                client=np.repeat([0, 1], 10),
                target=np.ones(20, int),
                owners=np.array([""]),
                predicted=np.r_[hits, ~hits][None].astype(int),
                logit=np.zeros(0),
            ).save(folder / "predictions.npz")
    main([str(tmp_path), "--percent"])
    means = read_column(tmp_path / "groups.md", "test accuracy (%)")
    assert means == ["**70 ± 20**", "67 ± 12 †", "47 ± 15"]
    scores = read_column(tmp_path / "by_client.md", "accuracy (%)")
    assert scores == ["**70.0**", "66.7 †", "46.7", "30.0", "33.3 †", "**53.3**", *["50.0"] * 3]
    for stem in ("groups", "by_client"):
        assert DAGGER_NOTE in (tmp_path / f"{stem}.md").read_text()
        latex = (tmp_path / f"{stem}.tex").read_text()
        assert r"\textbf{70" in latex and r"\dagger" in latex and DAGGER_NOTE in latex
        assert not {"†", "*"} & {*(tmp_path / f"{stem}.csv").read_text()}


def test_the_costs_of_a_target_compete_across_periods(tmp_path):
    for period, accuracies in ((1, (0.5, 0.9)), (5, (0.9, 0.9)), (9, (0.5, 0.5))):
        method_folder(tmp_path, "a", f"H={period}", accuracies=accuracies)
    # The automatic target is 0.9; a stated one would make target.md a ranking.
    main([str(tmp_path)])
    assert read_column(tmp_path / "target.md", "rounds to 0.9") == ["**1**", "2", "0 of 1"]
    assert read_column(tmp_path / "target.md", "steps to 0.9") == ["5", "**2**", "0 of 1"]
    assert "†" not in (tmp_path / "target.md").read_text()


@pytest.mark.parametrize(("accuracy", "bold"), [(0.7, [0, 1, 1, 0]), (0.9, [0, 1, 0, 1])])
def test_a_method_without_a_period_competes_under_each(tmp_path, accuracy, bold):
    method_folder(tmp_path, "a", "H=1", accuracies=(0.6,))
    method_folder(tmp_path, "a", "H=5", accuracies=(0.8,))
    folder = method_folder(tmp_path, "b", "H=5", accuracies=(accuracy,))
    amended(folder, used={"H": 1}, params_sha256="other")
    main([str(tmp_path)])
    assert ["**" in cell for cell in read_column(tmp_path / "groups.md", "test accuracy")] == bold
