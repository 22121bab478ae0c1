from base64 import b64decode

import numpy as np

from fedlocal import read_runs
from fedlocal.report.selection.groups import group_runs
from fedlocal.report.webpage.charts import build_graph_charts, build_partition_charts
from partitions import Partition
from tests.support.report.folders import run_folder


def strategy(name, graph, **more):
    return {"strategy": {"_target_": f"strategies.{name}", "graph": graph, **more}}


def graphs(folder):
    groups = group_runs(read_runs([folder]))
    return build_graph_charts(groups, [group.label for group in groups])


def partitions(folder):
    return build_partition_charts(read_runs([folder]), ["K", "lr"])


def read_points(trace):
    return np.transpose([np.frombuffer(b64decode(trace[key]["bdata"]), "<f4") for key in "xy"])


def read_links(chart):
    """The numbers of the two nodes at each line."""
    ends = read_points(chart.data[0]).reshape(-1, 3, 2)[:, :2]
    return np.linalg.norm(ends[:, :, None] - read_points(chart.data[-1]), axis=3).argmin(2).tolist()


def test_counts_of_classes_and_shares_of_examples(tmp_path):
    held = Partition([[0, 1, 2, 3], [3, 4]])
    run_folder(tmp_path / "0", "K=2", partition=held, labels=[0, 0, 1, 1, 1])
    counts, overlap = partitions(tmp_path)
    assert counts.data[0]["z"].tolist() == [[2, 2], [0, 2]]
    # A quarter of what client 0 holds is at client 1, and half the other way.
    assert overlap.data[0]["z"].tolist() == [[1, 0.25], [0.5, 1]]
    assert counts.caption.startswith("2 clients.") and "are shown" not in counts.caption


def test_without_copies_there_is_nothing_shared(tmp_path):
    run_folder(tmp_path / "0", "K=2", partition=Partition([[0], [1]]), labels=[0, 1])
    (one,) = partitions(tmp_path)
    assert "No two clients hold the same example" in one.caption


def test_each_partition_once_named_by_what_it_depends_on(tmp_path):
    for number, (clients, lr) in enumerate([(2, 0.1), (2, 0.2), (3, 0.1)]):
        held = Partition([[client] for client in range(clients)])
        run_folder(
            tmp_path / str(number), f"K={clients}", f"lr={lr}", partition=held, labels=[0, 1, 2]
        )
    run_folder(tmp_path / "none", "K=9")
    assert [one.name.partition(":")[0] for one in partitions(tmp_path)] == ["K=2", "K=3"]


def test_many_clients_are_thinned_and_it_is_said(tmp_path):
    held = Partition([[client, client + 1] for client in range(1000)])
    run_folder(tmp_path / "0", "K=1000", partition=held, labels=[0, 1] * 501)
    counts, overlap = partitions(tmp_path)
    assert counts.data[0]["y"].tolist() == [*range(0, 1000, 10)]
    assert counts.data[0]["z"].shape == (100, 2) and overlap.data[0]["z"].shape == (100, 100)
    assert "100 of 1000 clients are shown, evenly spaced" in counts.caption


def test_a_graph_is_built_again_with_its_spectral_gap(tmp_path):
    config = strategy("d_pasgd", "ring", lr=0.1, period=10)
    for number, lr in enumerate((0.1, 0.2)):
        run_folder(tmp_path / str(number), "K=8", f"lr={lr}", config=config)
    run_folder(tmp_path / "2", "K=8", "lr=0.3")
    (one,) = graphs(tmp_path)[0]
    assert one.name == "ring of 8: spectral gap 0.195, each client talks to 2"
    assert "Used by lr=0.1; lr=0.2" in one.caption and len(one.data) == 2
    pairs = {tuple(sorted(link)) for link in read_links(one)}
    assert pairs == {tuple(sorted((i, (i + 1) % 8))) for i in range(8)}
    assert np.allclose(np.linalg.norm(read_points(one.data[-1]), axis=1), 1)


def test_links_that_go_one_way_and_change(tmp_path):
    run_folder(tmp_path / "0", config=strategy("sgp", "one_peer_exponential", lr=0.1, period=1))
    (one,) = graphs(tmp_path)[0]
    assert one.data[1]["marker"]["symbol"] == "arrow"
    assert "The links of all 2 rounds together" in one.caption
    assert [0, 1] in read_links(one) and [0, 2] in read_links(one)


def test_auxiliary_nodes_belong_to_the_graph(tmp_path):
    config = strategy("cooperative_sgd", "complete", lr=0.1, period=1, auxiliary=1)
    run_folder(tmp_path / "0", config=config)
    (one,) = graphs(tmp_path)[0]
    assert one.data[-1]["text"] == ["0", "1", "2", "3", "z1"]


def test_a_graph_that_has_gone_is_said_and_costs_no_other(tmp_path):
    run_folder(tmp_path / "0", "K=4", config=strategy("d_pasgd", "gone.npy", lr=0.1, period=1))
    run_folder(tmp_path / "1", "K=5", config=strategy("d_pasgd", "ring", lr=0.1, period=1))
    charts, (note,) = graphs(tmp_path)
    assert len(charts) == 1 and "K=4" in note and "gone.npy" in note


def test_a_graph_is_drawn_without_the_strategy_s_code(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    config = strategy("d_pasgd", "ring", lr=0.1, period=1)
    config["strategy"]["_target_"] = "pathlib.Path.mkdir"
    config["strategy"]["self"] = {"_target_": "os.mkdir", "path": "made"}
    run_folder(tmp_path / "0", config=config)
    assert len(graphs(tmp_path)[0]) == 1 and not (tmp_path / "made").exists()


def test_a_graph_of_too_many_nodes_is_not_drawn(tmp_path):
    run_folder(tmp_path / "0", "K=101", config=strategy("d_pasgd", "ring", lr=0.1, period=1))
    assert "101 nodes, and at most 100" in "".join(graphs(tmp_path)[1])
