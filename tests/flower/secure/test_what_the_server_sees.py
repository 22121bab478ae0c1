"""The server learns no number of a single site, except those that SECURITY.md lists."""

import json

import numpy as np
import pytest

from fedlocal import load_ledger
from fedlocal.data.loaders.nodes import local_files
from fedlocal.flower.node.node import Node
from fedlocal.flower.protocol.transport import NodesMissing
from tests.support.flower.site_numbers import find_numbers, record_numbers
from tests.support.flower.traffic import masked_payloads, payload, run, site_of, step_of

pytestmark = pytest.mark.extended

GREETING = {
    "machine": {
        *("partition-id", "num-partitions", "examples", "outline", "device"),
        *("data-version", "keeps-models"),
    },
    "sender": {"site", "version"},
    "software": {"code"},
}
ANSWER = {"uploads": {"payloads"}, "about": {"version", "sizes"}}


def replies(lab):
    return [one for one in lab.messages if one.metadata.reply_to_message_id]


def found_at_server(lab, numbers, printed):
    """Return those of the numbers that are in a reply, a file or the log."""
    pieces = [printed.encode()]
    for reply in replies(lab):
        pieces += [payload(reply) if "uploads" in reply.content else str(reply.content).encode()]
    return find_numbers(numbers, lab.folder, pieces)


@pytest.mark.parametrize(
    "method",
    [
        "strategy=scaffold strategy.option=I model.batch_norm=true",
        "strategy=mime",
        "strategy=local_adam",
    ],
)
def test_no_number_of_a_single_site_reaches_the_server(lab, monkeypatch, method, capsys, caplog):
    own_numbers = record_numbers(monkeypatch)
    run(lab, f"{method} rounds=3 checkpoint.keep=true")
    assert len(own_numbers) > 200
    assert not found_at_server(lab, own_numbers, capsys.readouterr().out + caplog.text)
    for reply in replies(lab):
        fields = {name: {*record} for name, record in reply.content.items()}
        assert fields == (GREETING if reply.metadata.message_type == "query" else ANSWER)
        if step_of(lab, reply) == "offer":
            assert len(payload(reply)) == 132
        elif step_of(lab, reply) is None and fields == ANSWER:
            assert payload(reply) == b"\1"
    # An unmasked number of this run has a small high word. So would the difference of two numbers
    # under one mask, and the sum of two sites if the third added nothing to their masks.
    words = np.concatenate([np.frombuffer(one[:-132], "<i8") for one in masked_payloads(lab)])
    assert np.diff(np.sort(np.abs(words)), prepend=0).min() > 2**22

    own_numbers.clear()
    run(lab, f"{method} rounds=1", "plain", secure=False)
    assert len(found_at_server(lab, own_numbers, "")) > 0.9 * len(own_numbers)


def test_two_runs_give_equal_models_from_different_messages(lab):
    first, sent = run(lab, "rounds=2 dtype=float32"), masked_payloads(lab)
    assert run(lab, "rounds=2 dtype=float32", "again") == first
    for pair in zip(sent, masked_payloads(lab), strict=True):
        assert np.not_equal(*(np.frombuffer(one[:-4], "<u8") for one in pair)).all()
    assert len(sent) == 6 and lab.summary()["secure_aggregation"] is True


@pytest.mark.parametrize(
    "method", [pytest.param("strategy=fedavg K=5", marks=pytest.mark.slow), "strategy=mime K=3"]
)
def test_the_ledger_counts_the_masked_bytes(lab, method):
    lab.share_data("")
    run(lab, f"{method} rounds=2 dtype=float32")
    ledger = load_ledger(lab.folder / "ledger.npz")
    assert ledger.uplink_bytes == sum(map(len, masked_payloads(lab)))
    terms = [m.content["terms"]["terms"] for m in lab.messages if step_of(lab, m) == "terms"]
    run(lab, f"{method} rounds=2 dtype=float32", "plain", secure=False)
    plain = load_ledger(lab.folder / "ledger.npz")
    assert ledger.downlink_bytes == plain.downlink_bytes + sum(map(len, terms))


def test_scores_leave_only_sites_that_allow_it(lab):
    lab.configs["north"]["allows-scores"] = lab.configs["west"]["allows-scores"] = True
    with pytest.raises(NodesMissing, match="refused by site south: the run would send its scores"):
        run(lab, "rounds=1 evaluate.clients=true")
    lab.configs["south"]["allows-scores"] = True
    run(lab, "rounds=1 evaluate.clients=true")
    assert len((lab.folder / "clients.csv").read_text().splitlines()) == 4


def test_a_site_can_require_masks(lab):
    lab.configs["west"]["requires-secure-aggregation"] = True
    with pytest.raises(NodesMissing, match=r"site west: its rule allow\.secure_aggregation"):
        run(lab, "", secure=False)


def without_terms(message):
    del message.content["terms"]


def for_the_model(message):
    message.metadata.message_type = "evaluate"


def with_terms(change):
    def changed(message):
        message.content["terms"]["terms"] = change(message.content["terms"]["terms"])

    return changed


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (without_terms, "only in masked sums over all 3 sites"),
        (for_the_model, "sends only masked sums"),
        (with_terms(lambda terms: terms[:128] + terms[256:]), "over all 3 sites"),
        (with_terms(lambda terms: terms[:128] * 2 + terms[256:]), "site south is not signed"),
        (with_terms(lambda terms: terms[:384] + np.eye(2, 3).tobytes()), "must be positive"),
    ],
)
def test_a_node_refuses_other_requests_for_its_numbers(lab, caplog, change, reason):
    def carry(message):
        if step_of(lab, message) == "terms" and site_of(lab, message) == "north":
            change(message)
        return (message,)

    lab.carry = carry
    lab.simulate_clients()
    with pytest.raises(NodesMissing):
        run(lab, "runtime.patience_seconds=0")
    last = [one for one in replies(lab) if site_of(lab, one) == "north"][-1]
    assert {*last.content} == {"refused"} and reason in caplog.text


def test_sites_with_different_rosters_send_nothing(lab, caplog):
    lab.simulate_clients()
    file = lab.home / "west/roster.json"
    roster = json.loads(file.read_text())
    file.write_text(json.dumps(roster | {"authority": "another"}))
    with pytest.raises(NodesMissing):
        run(lab, "runtime.patience_seconds=0")
    assert "all sites must pin the same roster" in caplog.text and not masked_payloads(lab)
    file.write_text(json.dumps(roster | {"sites": roster["sites"][1:]}))
    with pytest.raises(NodesMissing, match="at least 3 sites, and it has pinned only south, west"):
        run(lab, "")
    file.unlink()
    with pytest.raises(NodesMissing, match="site west: secure aggregation needs a pinned roster"):
        run(lab, "")


@pytest.mark.parametrize(
    "failing_step", [(Node, "train"), (local_files, "read_and_preprocess_table")]
)
def test_the_text_of_an_error_stays_at_the_site(lab, failing_step, monkeypatch, caplog, capsys):
    def failing(*_):
        raise IndexError("Target 71 is out of bounds")

    monkeypatch.setattr(*failing_step, failing)
    with pytest.raises(NodesMissing):
        run(lab, "runtime.patience_seconds=0")
    assert "it failed with " in caplog.text and "Target 71" in capsys.readouterr().err
    assert not any("Target 71" in str(one.content) for one in replies(lab))
