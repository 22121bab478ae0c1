"""An outage does not use up rounds, and a run can do without some of its sites."""

import itertools
import json

import pandas as pd
import pytest

from fedlocal import __version__, load_ledger
from fedlocal.flower.node import handlers, strategy_responder
from fedlocal.flower.protocol.refusals import (
    RUN_MISMATCH,
    add_site_name_and_version,
    encode_refusal,
)
from fedlocal.flower.protocol.sites import SUPERLINK_FAILED
from fedlocal.flower.protocol.transport import NodesMissing
from fedlocal.report.runs import read_all_runs
from fedlocal.settings.errors import ConfigError
from tests.support.flower.lab import NAMES

pytestmark = pytest.mark.extended


def outage(lab, after_round, sites, looks):
    """Disconnect sites after a round, until the server has looked for them so many times."""

    def begin():
        lab.down, count = {*sites}, itertools.count()
        lab.waiting = lambda: next(count) == looks and lab.down.clear()

    lab.events[after_round] = begin


@pytest.mark.parametrize(
    ("overrides", "sites"),
    [
        ("strategy=scaffold downlink=topk", ["south"]),
        ("strategy=tests.support.flower.own_methods.Stateful", ["north", "west"]),
        ("runtime.min_nodes=2", ["north", "west"]),
        pytest.param("strategy=vrl_sgd", ["south"], marks=pytest.mark.slow),
        ("strategy=mime", NAMES),
    ],
)
def test_a_round_waits_for_the_sites_that_it_needs(lab, caplog, overrides, sites):
    overrides += " rounds=3"
    outage(lab, 1, sites, looks=5)
    lab.run(overrides)
    assert lab.answered() == [3] * 3 and lab.weights() == lab.undisturbed(overrides)
    (line,) = (text for text in caplog.messages if "waits for" in text)
    assert line.endswith(", ".join(sites))


def test_by_default_no_round_begins_without_a_site(lab):
    def count_requests():
        sent = [one.metadata for one in lab.messages if not one.metadata.reply_to_message_id]
        return sum(one.message_type == "train" for one in sent)

    lab.events[2] = lambda: lab.down.add("west")
    remedy = "from site west for 600 s .* add runtime.min_nodes=2"
    for _ in ("in a round", "at a resume"):
        with pytest.raises(NodesMissing, match=remedy):
            lab.run("rounds=3")
        assert count_requests() == 6 and not (lab.folder / "summary.json").exists()
    lab.down.clear()
    lab.run("rounds=3")
    assert lab.weights() == lab.undisturbed("rounds=3")


def test_a_report_knows_the_options_of_a_deployment_that_waits(lab):
    lab.simulate_clients()
    lab.run("rounds=2", runtime="runtime=flower")
    lab.folder, lab.events[1] = lab.folder.with_name("second"), lambda: lab.down.add("west")
    with pytest.raises(NodesMissing):
        lab.run("rounds=2")
    (whole, waiting), (note,) = read_all_runs([lab.folder.parent])
    assert waiting.summary["choices"]["faults"] == whole.summary["choices"]["faults"] == "none"
    assert note.endswith("repeating their commands continues them")


def test_a_round_needs_no_site_without_a_sampled_client(lab):
    overrides = "rounds=4 participation=0.34"
    expected = lab.undisturbed(overrides)
    ledger = load_ledger(lab.home / "undisturbed/runs/first/ledger.npz")
    cohorts = [{NAMES[k] for k in record.clients} for record in ledger.records]
    for index in (1, 2, 3):
        lab.events[index] = lambda index=index: setattr(lab, "down", {*NAMES} - cohorts[index])
    lab.run(f"{overrides} evaluate.clients=false")
    assert lab.down and lab.weights() == expected


def lose_replies(lab, count):
    """Lose the first replies in round 2, after their nodes have computed them."""
    lost = []

    def carry(message):
        metadata = message.metadata
        if metadata.reply_to_message_id and metadata.group_id == "1" and len(lost) < count:
            lost.append(message)
            return ()
        return (message,)

    lab.carry = carry
    return lost


def test_a_reply_that_is_lost_changes_no_bit(lab):
    overrides = "rounds=3 strategy=scaffold downlink=topk uplink=topk"
    lost = lose_replies(lab, 1)
    lab.run(overrides)
    assert lost and lab.answered() == [3] * 3 and lab.weights() == lab.undisturbed(overrides)


@pytest.mark.parametrize("lost", [1, 4])
def test_a_request_that_a_node_computes_again_is_charged(lab, lost):
    lab.simulate_clients()
    private = "privacy=example privacy.noise=2 privacy.delta=1e-6"
    lose_replies(lab, lost)
    if lost > len(lab.names):
        with pytest.raises(NodesMissing, match="round 2 has no usable reply of site north"):
            lab.run(f"rounds=3 {private}")
    lab.run(f"rounds=3 {private}")
    summary, repeats = lab.summary(), 1 + lost // len(lab.names)
    assert summary["round"] == 3 and summary["privacy"]["rounds_charged_twice"] == repeats
    lab.folder = lab.home / "runs/longer"
    lab.run(f"rounds={3 + repeats} {private}")
    assert summary["epsilon"] == pytest.approx(lab.summary()["epsilon"], rel=1e-9)


def test_only_min_nodes_resets_a_lost_residual(lab):
    overrides = "rounds=3 strategy=ef_sign_sgd"
    lab.events[1] = lambda: next((lab.home / "west/state").glob("*.sqlite")).unlink()
    with pytest.raises(RuntimeError, match=r"site west.* lost the state.* With runtime\.min_nodes"):
        lab.run(overrides)
    lab.run(f"{overrides} runtime.min_nodes=3")
    assert lab.answered() == [3] * 3


def test_after_its_patience_a_run_fails_and_resumes_with_other_waiting_times(lab):
    lab.events[2] = lambda: lab.down.update(NAMES)
    with pytest.raises(NodesMissing, match="from sites north, south, west for 30 s"):
        lab.run("rounds=3 runtime.patience_seconds=30")
    assert lab.answered() == [3] * 2 and not (lab.folder / "summary.json").exists()
    stored = json.loads((lab.folder / "sites.json").read_text())["sites"]
    assert all(site["is_awaited"] for site in stored)
    lab.down.clear()
    lab.run("rounds=3 runtime.patience_seconds=99 runtime.timeout_seconds=9 runtime.min_nodes=3")
    assert lab.weights() == lab.undisturbed("rounds=3")


def test_a_run_that_began_without_runtime_flower_resumes_with_it(lab):
    lab.events[1] = lambda: lab.down.update(NAMES)
    with pytest.raises(NodesMissing):
        lab.run("rounds=3", runtime="")
    lab.down = {"west"}
    lab.run("rounds=3 runtime.min_nodes=2")
    assert lab.answered() == [3, 2, 2]


def test_the_rounds_of_each_site_are_reported(lab, capsys):
    lab.events = {1: lambda: lab.down.add("south"), 3: lab.down.clear}
    lab.run("runtime.min_nodes=1")
    sites = lab.summary()["sites"]
    assert [(site["name"], site["rounds"]) for site in sites] == [
        *zip(NAMES, [6, 4, 6], strict=True)
    ]
    assert sites[1]["round_ranges"] == [[1, 1], [4, 6]]
    assert "site south took part in 4 of 6 rounds (1, 4-6)" in capsys.readouterr().out


def test_a_new_run_starts_with_all_sites_by_default(lab):
    lab.down = {"west"}
    with pytest.raises(NodesMissing, match=r"needs 3 sites, .* from site west"):
        lab.run()
    stored = json.loads((lab.folder / "sites.json").read_text())["sites"]
    assert [site["name"] for site in stored if site["is_awaited"]] == ["west"]


@pytest.mark.parametrize(
    "strategy",
    [pytest.param("fedavg", marks=pytest.mark.slow), "scaffold strategy.weights=uniform"],
)
def test_a_site_that_is_absent_at_the_start_joins_later(lab, strategy):
    """The run equals one that knew the site from the start, and lost it for two rounds."""
    overrides = f"strategy={strategy} rounds=4 runtime.min_nodes=2 evaluate.clients=true"
    lab.down, lab.events = {"west"}, {2: lambda: lab.down.clear()}
    lab.run(overrides)
    assert lab.answered() == [2, 2, 3, 3]
    assert lab.summary()["client_weights"] == [32, 24, 16]
    assert pd.read_csv(lab.folder / "clients.csv")["name"].tolist() == NAMES
    late, lab.folder = lab.weights(), lab.folder.with_name("known")
    lab.run(f"{overrides} faults.outages=[[2,0,2]]")
    assert lab.weights() == late


def test_a_site_that_never_joins_has_no_weight(lab):
    lab.down = {"south"}
    lab.run("runtime.min_nodes=2 rounds=2")
    summary = lab.summary()
    assert summary["client_weights"] == [40, None, 20] and summary["sites"][1]["rounds"] == 0


@pytest.mark.parametrize(
    "overrides", ["strategy=scaffold strategy.weights=examples", "privacy=example privacy.noise=2"]
)
def test_a_run_that_needs_every_row_count_starts_with_all_sites(lab, caplog, overrides):
    lab.down = {"west"}
    with pytest.raises(NodesMissing, match="needs 3 sites"):
        lab.run(f"{overrides} runtime.min_nodes=2")
    assert "the run starts only with all sites, because" in caplog.text


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ("strategy=vrl_sgd runtime.min_nodes=2", "the method needs every client"),
        ("strategy=overlap_local_sgd runtime.min_nodes=2", "the method needs every client"),
        ("runtime.min_nodes=4", "more than the run's 3 sites"),
        ("runtime.min_nodes=0", "min_nodes must be"),
    ],
)
def test_an_impossible_min_nodes_is_refused(lab, overrides, message):
    with pytest.raises(ConfigError, match=message):
        lab.run(overrides)


@pytest.mark.parametrize("fault", [{"data": "missing.csv"}, {"num-partitions": 4}, {"columns": ""}])
def test_a_misconfigured_site_is_left_out(lab, caplog, fault):
    lab.configs["north"] |= fault
    lab.run("runtime.min_nodes=2 rounds=4")
    assert lab.answered() == [2] * 4
    assert caplog.text.count("site north is left out: ") == 1


@pytest.mark.parametrize("count", [1, 4])
def test_a_misconfigured_site_that_connects_first_does_not_decide(lab, count):
    lab.configs["north"]["num-partitions"] = count
    lab.down, looks = {"south", "west"}, itertools.count()
    arrivals = {2: "south", 12: "west"}
    lab.waiting = lambda: lab.down.discard(arrivals.get(next(looks)))
    lab.run("runtime.min_nodes=2 rounds=2")
    assert lab.answered() == [2, 2]


def test_a_site_that_fails_for_a_while_is_waited_for(lab, monkeypatch):
    lab.use_only("north", "south")
    trained, failures = strategy_responder._encode_upload_reply, iter(range(5))

    def failing(node, *others):
        if node.clients[0] == 1 and next(failures, None) is not None:
            raise OSError("the disk is full")
        return trained(node, *others)

    monkeypatch.setattr(strategy_responder, "_encode_upload_reply", failing)
    lab.run("strategy=vrl_sgd rounds=2")
    assert lab.answered() == [2, 2] and next(failures, None) is None


def test_an_error_of_flower_is_told_from_an_error_of_the_run(lab):
    def fail():
        raise type("ObjectPushError", (Exception,), {"__module__": "flwr.supercore"})("locked")

    lab.use_only("north", "south")
    lab.events[1] = fail
    with pytest.raises(ConnectionError, match=f"{SUPERLINK_FAILED}: locked"):
        lab.run()


def test_a_site_with_other_statistics_is_left_out(lab, caplog):
    columns = json.loads((lab.home / "columns.json").read_text())
    columns["columns"][0]["mean"] += 1
    (lab.home / "other.json").write_text(json.dumps(columns))
    lab.configs["north"]["columns"] = str(lab.home / "other.json")
    lab.run("runtime.min_nodes=2 rounds=4")
    assert lab.answered() == [2] * 4
    assert "and site north preprocess their tables with different" in caplog.text


def test_a_site_that_returns_with_another_version_is_named(lab, caplog, monkeypatch):
    answer = handlers.answer

    def of_other_version(request, site, limits):
        if site.name != "south":
            return answer(request, site, limits)
        refusal = add_site_name_and_version(
            encode_refusal(RUN_MISMATCH, "another digest"), site.name
        )
        refusal["sender"]["version"] = "9.9.0"
        return refusal, request.kept

    lab.events[2] = lambda: monkeypatch.setattr(handlers, "answer", of_other_version)
    lab.run("runtime.min_nodes=2")
    assert lab.answered() == [3, 3, 2, 2, 2, 2]
    text = f"site south is left out: it has fedlocal 9.9.0, and the server has {__version__};"
    assert caplog.text.count(text) == 1
