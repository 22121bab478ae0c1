"""The experiments on the three ideas run the methods that they name."""

import pytest

from fedlocal.report.tabular.results import build_paper_tables
from fedlocal.report.tabular.table import to_markdown
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.report.tables import read_texts, report

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("no_drawing")]

SMALL = ("K=4", "H=2", "steps=4", "partition.alpha=1", "seed=0", "runtime=loop")
COMPRESSED = {
    "three_ideas": ["Double compression", "Compressed VRL-SGD"],
    "three_ideas_two_bit": ["Two-bit FedAvg", "Two-bit VRL-SGD"],
}


@pytest.mark.parametrize(
    "name", [pytest.param("three_ideas", marks=pytest.mark.slow), "three_ideas_two_bit"]
)
def test_four_named_methods_run_with_and_without_copies(cli, here, name):
    names = ["FedAvg", "VRL-SGD", *COMPRESSED[name]]
    assert cli("-m", f"experiment={name}", *SMALL, "hydra.sweep.dir=sweep").code == 0
    found = report(here / "sweep")
    table = build_paper_tables(found).results
    assert [*read_texts(table)["name"]] == names * 2 and table.breaks == [4]
    assert not found.warnings and "client weights" not in to_markdown(table)
    summaries = [run.summary for run in found.runs]
    assert [one["redundant_examples"] > 0 for one in summaries] == [False] * 4 + [True] * 4
    assert len({one["params_sha256"] for one in summaries}) == 8
    for key in ("uplink_bytes", "downlink_bytes"):
        fedavg, vrl_sgd, compressed, combined = (one[key] for one in summaries[:4])
        assert combined == compressed < vrl_sgd == fedavg
    assert cli(f"experiment={name}", *SMALL, "hydra.run.dir=alone").code == 0
    (alone,) = report(here / "alone").runs
    assert alone.summary["params_sha256"] == summaries[-1]["params_sha256"]
