"""A site whose data change during a run is noticed."""

import pickle

import pytest

from fedlocal import read_rows
from fedlocal.flower.node.store import load_records
from fedlocal.flower.protocol.transport import NodesMissing
from fedlocal.settings.errors import ConfigError
from tests.support.flower.lab import NAMES, write_table

pytestmark = pytest.mark.extended


@pytest.mark.parametrize(
    "rows", [12, pytest.param(30, marks=pytest.mark.slow)], ids=["fewer", "as many"]
)
def test_both_ends_report_the_change_and_the_weights_follow(lab, caplog, capsys, rows):
    lab.events[2] = lambda: lab.replace_data("south", rows)
    lab.run("rounds=4")
    counts = f"it had 30 rows, and now has {rows}" if rows != 30 else "it still has 30 rows, but"
    assert f"the data of site south have changed: {counts}" in caplog.text
    assert capsys.readouterr().out.count(f"have changed during the run: {counts}") == 1
    summary = lab.summary()
    change = {"after_round": 2, "rows_before": 30, "rows_after": rows}
    assert [site["data_changes"] for site in summary["sites"]] == [[], [change], []]
    assert summary["client_weights"] == [40, rows, 20] and lab.answered() == [3] * 4


def test_the_rounds_after_a_change_are_those_of_a_run_on_the_new_data(lab):
    """With full batches no random draw depends on the round."""
    lab.use_only("north", "west")
    full = "batch_size=0 dtype=float32"
    lab.run(f"{full} rounds=1")
    start = lab.folder / "model.safetensors"
    lab.folder, lab.events = (
        lab.folder.with_name("changed"),
        {1: lambda: lab.replace_data("west", 7)},
    )
    lab.run(f"{full} rounds=3")
    changed, lab.folder = lab.weights(), lab.folder.with_name("new")
    lab.run(f"{full} rounds=2 model.initial_weights={start}")
    assert lab.weights() == changed


def test_a_change_while_the_server_is_down_is_noticed(lab):
    lab.use_only("north", "south")
    lab.events[1] = lambda: lab.down.update(NAMES)
    with pytest.raises(NodesMissing):
        lab.run("rounds=3")
    lab.down.clear()
    lab.replace_data("north", 15)
    lab.run("rounds=3")
    change = {"after_round": 1, "rows_before": 40, "rows_after": 15}
    assert lab.summary()["sites"][0]["data_changes"] == [change]
    # The finished run stays as it is, whatever the sites have now.
    before = lab.summary()
    lab.replace_data("north", 16)
    lab.run("rounds=3")
    assert lab.summary() == before


@pytest.mark.parametrize(
    "strategy",
    [
        pytest.param("vrl_sgd", marks=pytest.mark.slow),
        pytest.param("scaffold", marks=pytest.mark.slow),
        "ef21",
        "fedvarp",
    ],
)
def test_a_method_with_state_stops_until_the_data_are_restored(lab, strategy, capsys):
    lab.use_only("north", "south")
    overrides = f"strategy={strategy} rounds=3"
    lab.events[2] = lambda: lab.replace_data("south", 12)
    for _ in range(2):
        with pytest.raises(
            ConfigError,
            match=r"site south .* 30 rows, and now has 12\. The method.* data and repeat",
        ):
            lab.run(overrides)
    assert len(read_rows(lab.folder)) == 2
    # The node is not restarted.
    write_table(lab.table("south"), 30, seed=1)
    lab.run(overrides)
    output = capsys.readouterr().out
    assert output.count("changed during the run") == output.count("data are restored") == 1
    assert lab.weights() == lab.undisturbed(overrides)


def test_a_private_run_stops_and_is_charged_for_one_restart(lab):
    lab.use_only("north", "south")
    private = "privacy=example privacy.noise=2 rounds=3"
    lab.events[2] = lambda: lab.replace_data("south", 30)
    for _ in range(2):
        with pytest.raises(ConfigError, match="The privacy account holds only for the data"):
            lab.run(private)
    lab.replace_data("south", 30, seed=1)
    lab.run(private)
    assert [one["after_round"] for one in lab.summary()["privacy"]["restarts"]] == [2]


def test_a_node_without_a_state_folder_notices_it_too(lab, caplog):
    lab.use_only("north", "south")
    del lab.configs["south"]["state"]
    lab.events[2] = lambda: lab.replace_data("south", 30)
    lab.run("rounds=4")
    assert len(lab.summary()["sites"][1]["data_changes"]) == 1
    assert "the data of site south have changed: it still has 30 rows, but" in caplog.text


def test_no_digest_of_the_rows_leaves_the_site(lab):
    lab.use_only("north", "south")
    lab.events[1] = lambda: lab.replace_data("south", 12)
    lab.run("rounds=2")
    (file,) = (lab.home / "south/state").glob("*-data.npz")
    digests = load_records(file)["data"]["digests"]
    sent = pickle.dumps([message.content for message in lab.messages])
    assert len(digests) == 2 and b"south" in sent
    assert not any(digest[:12].encode() in sent for digest in digests)
