"""The server assigns the partitions of sites that have pinned a roster."""

import pytest

from fedlocal.flower.protocol.transport import NodesMissing

pytestmark = pytest.mark.extended


def test_a_run_has_the_sites_that_the_server_names(lab, caplog):
    lab.pin_keys()
    lab.assigned = ["west", "north"]
    lab.run("K=2 rounds=2")
    sites = [(one["name"], one["rows"]) for one in lab.summary()["sites"]]
    assert sites == [("west", 20), ("north", 40)]
    assert "site south is left out: it is not among the sites" in caplog.text
    assert not lab.model_at("south").exists()


def test_a_run_does_not_resume_with_exchanged_partitions(lab, caplog):
    lab.use_only("north", "south")
    lab.pin_keys()
    lab.events[1] = lambda: lab.down.add("south")
    for lab.assigned in (["north", "south"], ["south", "north"]):
        with pytest.raises(NodesMissing):
            lab.run("strategy=vrl_sgd runtime.patience_seconds=1")
        lab.down.clear()
    assert "its partition 0 belongs to site north" in caplog.text and lab.rounds_done() == 1
