"""The bytes that runs really exchanged are neither a setting nor a ranked metric."""

import json

from fedlocal import read_runs
from fedlocal.report.analysis.results import Results, get_metric_direction
from fedlocal.report.selection.groups import group_runs
from fedlocal.report.tabular.csv_files import tabulate_runs
from tests.support.report.folders import run_folder


def test_counts_change_no_table_and_have_no_direction(tmp_path):
    for seed in range(2):
        run_folder(tmp_path / str(seed), f"seed={seed}")
    before = tabulate_runs(read_runs([tmp_path]))
    file = tmp_path / "1/summary.json"
    entries = {"exchanged_bytes": 900, "exchanged_from_round": 2}
    file.write_text(json.dumps(json.loads(file.read_text()) | entries))
    runs = read_runs([tmp_path])
    groups = group_runs(runs)
    assert tabulate_runs(runs) == before and len(groups) == 1
    for key in entries:
        assert key not in Results(groups).final_values and get_metric_direction(key, groups) == 0
