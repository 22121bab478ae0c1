"""Charts of the examples that each client holds, from partition.npz."""

from collections.abc import Sequence
from math import ceil
from pathlib import Path
from typing import Any

import numpy as np

from fedlocal.data.loaders.text.stored_vocabulary import read_vocabulary
from fedlocal.data.tables.preparation import read_table_preprocessing
from fedlocal.report.runs import FinishedRun
from fedlocal.report.settings import build_labels_from_settings, get_root_key
from fedlocal.report.webpage.charts import AXIS_LAYOUT, Chart
from fedlocal.utils.files.reading import read_npz
from fedlocal.utils.files.run_layout import PARTITION, PREPARATION, VOCABULARY
from fedlocal.utils.text import escape_html

# More rows than this cannot be told apart.
MAX_CLIENTS = 100
MAX_PARTITIONS = 40
# Top-level keys that a partition depends on; they make up its label.
PARTITION_KEYS = ("K", "seed", "partition", "dataset")


def build_partition_charts(runs: Sequence[FinishedRun], keys: Sequence[str]) -> list[Chart]:
    """Build the charts of each distinct partition, labeled by those `keys` that affect it.

    Raises:
        ValueError: The stored arrays have inconsistent shapes or are not integers.
    """
    first_runs = dict[str, FinishedRun]()
    for run in (run for run in runs if (run.folder / PARTITION).exists()):
        first_runs.setdefault(run.summary.get("partition_sha256", str(run.folder)), run)
    keys = [key for key in keys if get_root_key(key) in PARTITION_KEYS]
    rows = [{key: run.get_setting(key) for key in ("seed", *keys)} for run in first_runs.values()]
    labels = build_labels_from_settings(rows) if len(rows) > 1 else [""]
    omitted = len(rows) - MAX_PARTITIONS
    note = f" {omitted} further partitions are left out of this page." * (omitted > 0)
    return [
        chart._replace(name=f"{label}: " * bool(label) + chart.name, caption=chart.caption + note)
        for run, label in zip(first_runs.values(), labels[:MAX_PARTITIONS], strict=False)
        for chart in _build_charts(run)
    ]


def _build_charts(run: FinishedRun) -> list[Chart]:
    """Chart the examples of each client and class and, if there are any, the shared examples."""
    arrays = read_npz(path := run.folder / PARTITION)
    if not {"sizes", "label_histogram"} <= arrays.keys():
        return []
    sizes, counts = arrays["sizes"], arrays["label_histogram"]
    # The file omits this matrix if there are many clients and they share no examples.
    overlap = arrays.get("overlap_matrix", np.zeros((0, 0), dtype=np.int64))
    total = sizes.size
    has_all_clients = sizes.shape == counts.shape[:-1] == (total,)
    fits = has_all_clients and overlap.shape in ((total, total), (0, 0))
    if not fits or any(array.dtype.kind not in "iu" for array in (sizes, counts, overlap)):
        raise ValueError(f"{path}: sizes, label_histogram and overlap_matrix do not fit together")
    clients = np.arange(0, total, max(1, ceil(total / MAX_CLIENTS)))
    sharing = "No two clients hold the same example."
    if has_overlap := overlap.sum() > np.trace(overlap):
        copies = run.summary.get("redundant_examples", 0)
        sharing = f"{copies} examples are duplicates, not counting the first copy of each."
    caption = f"{total} clients. {sharing}"
    if len(clients) < total:
        caption += f" {len(clients)} of {total} clients are shown, evenly spaced."
    client_axis = _build_integer_axis("client", total)
    y_axis = client_axis | {"autorange": "reversed"}
    if (class_count := counts.shape[1]) == 1:
        bars = {"type": "bar", "x": clients, "y": counts[clients, 0]}
        layout = {"xaxis": client_axis, "yaxis": AXIS_LAYOUT | {"title": {"text": "examples"}}}
        charts = [Chart("examples of each client", [bars], layout, caption)]
    else:
        trace = _build_heat_map(counts[clients], "Blues", "examples", 200) | {
            "y": clients,
            "reversescale": True,
            "hovertemplate": "client %{y}, class %{x}: %{z} examples<extra></extra>",
        }
        x_axis = _build_integer_axis("class", class_count)
        # The last classes may have no training example, and so no column.
        if len({*(classes := _read_class_names(run.folder)[:class_count])}) == class_count:
            trace["x"] = [str(escape_html(name)) for name in classes]
            x_axis = {"title": x_axis["title"], "type": "category", "automargin": True}
        layout = {"xaxis": x_axis, "yaxis": y_axis}
        charts = [Chart("examples of each class", [trace], layout, caption)]
    if has_overlap:
        denominators = np.where(sizes > 0, sizes, np.nan)[clients, None]
        shares = overlap[np.ix_(clients, clients)] / denominators
        hover = "%{z} of the examples of client %{y}<br>are also at client %{x}<extra></extra>"
        trace = _build_heat_map(shares.round(3), "Viridis", "share", 144)
        trace |= {"x": clients, "y": clients, "zmax": 1, "hovertemplate": hover}
        name = "fraction of the row client's examples that the column client also holds"
        charts.append(Chart(name, [trace], {"xaxis": client_axis, "yaxis": y_axis}, caption))
    return charts


def _read_class_names(folder: Path) -> Sequence[str]:
    if (folder / PREPARATION).exists():
        return read_table_preprocessing(folder / PREPARATION).target.classes or ()
    return read_vocabulary(folder / VOCABULARY).classes if (folder / VOCABULARY).exists() else ()


def _build_heat_map(
    values: np.ndarray, colors: str, title: str, max_labeled: int
) -> dict[str, Any]:
    """Return a heat map trace; with at most `max_labeled` cells, each shows its value."""
    return {
        "type": "heatmap",
        "z": values,
        "zmin": 0,
        "colorscale": colors,
        "colorbar": {"title": {"text": title}, "thickness": 12},
        "texttemplate": "%{z}" if values.size <= max_labeled else "",
    }


def _build_integer_axis(name: str, count: int) -> dict[str, Any]:
    """Return the layout of an axis over indices, with a tick for each of up to 20."""
    steps = {"dtick": 1, "tick0": 0} if count <= 20 else {}
    hidden = {"zeroline": False, "showgrid": False, "automargin": True}
    return {"title": {"text": name}, "tickformat": "d", **hidden, **steps}
