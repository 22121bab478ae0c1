"""A deployed run stores the payload bytes of all messages that the network has carried."""

import json

import pytest
from flwr.app import ArrayRecord, ConfigRecord, MetricRecord, RecordDict
from rich.filesize import decimal

import fedlocal
from fedlocal.flower import run_in_process
from fedlocal.flower.client_app import app as client_app
from fedlocal.flower.protocol.plain_records import bytes_to_array, inline_payloads
from fedlocal.flower.protocol.sites import PayloadCount, load_payload_byte_counts
from fedlocal.flower.protocol.transport import NodesMissing, count_payload_bytes
from fedlocal.flower.server_app import app as server_app
from fedlocal.utils.files.checksums import verify_checksum
from fedlocal.utils.files.reading import FileRefused
from fedlocal.utils.files.run_layout import STOP
from tests.support.flower.ruled_lab import PRIVATE
from tests.support.flower.traffic import SECURE, site_of

METHOD = "strategy=tests.support.flower.own_methods.Plain"


class Counting(fedlocal.Method):
    def train(self, client, message):
        client.log(exchanged_bytes=7)
        return super().train(client, message)


def count_with_flower(messages):
    """Count with Flower's `count_bytes`, which cannot take empty values."""
    return sum(
        len(key) if value in ("", b"", []) else type(record)({key: value}).count_bytes()
        for message in messages
        for record in message.content.values()
        for key, value in record.items()
    )


def test_every_kind_of_value_has_its_size():
    content = RecordDict(
        {
            "config": ConfigRecord({"a": "", "b": [], "c": True, "d": ["é", "x"], "e": b"123"}),
            "metrics": MetricRecord({"f": 1, "g": [0.5, 2.0]}),
            "arrays": ArrayRecord({"payloads": bytes_to_array(bytes(100))}),
        }
    )
    expected = (5 + 1 + 3 + 3) + (2 + 24) + (8 + 100)
    assert count_payload_bytes(content) == expected
    inline_payloads(content)
    assert count_payload_bytes(content) == expected


@pytest.mark.extended
@pytest.mark.parametrize(
    "overrides",
    [
        pytest.param("evaluate.clients=true", marks=pytest.mark.slow),
        pytest.param(METHOD, marks=pytest.mark.slow),
        f"{METHOD} evaluate.clients=true",
        f"{SECURE} {PRIVATE}",
    ],
)
def test_all_messages_are_counted_across_a_stop(lab, capsys, caplog, overrides):
    if SECURE in overrides:
        lab.pin_keys()
    else:
        lab.use_only("north", "south")
    lab.events[1] = (lab.folder / STOP).touch
    lab.run(f"{overrides} rounds=3")
    assert lab.rounds_done() < 3
    (lab.folder / STOP).unlink()
    lab.run(f"{overrides} rounds=3")
    summary = lab.summary()
    assert summary["exchanged_bytes"] == count_with_flower(lab.messages)
    assert "exchanged_from_round" not in summary and "simulated clock" not in caplog.text
    total, up, down = (decimal(summary[f"{x}_bytes"]) for x in ("exchanged", "uplink", "downlink"))
    assert capsys.readouterr().out.endswith(
        f"exchanged {total}, including evaluations; the ledger counts {up} up and {down} down\n"
    )
    assert (lab.folder / "SHA256SUMS").exists()
    for name in ("summary.json", "sites.json"):
        verify_checksum(lab.folder / name)


@pytest.mark.extended
def test_the_repeated_requests_of_a_failed_run_are_counted(lab):
    lost = []

    def lose_requests(message):
        if lab.rounds_done() and site_of(lab, message) == "south":
            lost.append(message)
            return ()
        return (message,)

    lab.use_only("north", "south")
    overrides = "strategy=vrl_sgd rounds=2 runtime.timeout_seconds=5 runtime.patience_seconds=15"
    lab.carry = lose_requests
    with pytest.raises(NodesMissing):
        lab.run(overrides)
    lab.carry = lambda message: (message,)
    lab.run(overrides)
    assert len(lost) > 2 and lab.summary()["exchanged_bytes"] == count_with_flower(lab.messages)


@pytest.mark.slow
def test_a_run_of_an_earlier_version_says_from_which_round_it_counts(lab, capsys):
    lab.run("rounds=1")
    file = lab.folder / "sites.json"
    stored = json.loads(file.read_text())
    del stored["exchanged"]
    file.write_text(json.dumps(stored))
    lab.messages.clear()
    for rounds in (2, 3):
        lab.run(f"rounds={rounds}")
        assert lab.summary()["exchanged_bytes"] == count_with_flower(lab.messages)
        assert lab.summary()["exchanged_from_round"] == 2
        assert "B from round 2 on, including" in capsys.readouterr().out


def test_a_stored_count_of_only_the_total_opens(tmp_path):
    stored = {"format": 7, "exchanged": {"total": 5, "first_round": 1}}
    (tmp_path / "sites.json").write_text(json.dumps(stored))
    assert load_payload_byte_counts(tmp_path, 1) == PayloadCount(total=5)


@pytest.mark.parametrize("stored", [5, {}, {"total": "5", "first_round": 1}])
def test_a_damaged_count_is_refused(tmp_path, stored):
    (tmp_path / "sites.json").write_text(json.dumps({"exchanged": stored}))
    with pytest.raises(FileRefused, match=r"sites\.json"):
        load_payload_byte_counts(tmp_path, 1)


@pytest.mark.slow
def test_a_logged_metric_of_the_same_name_stays(lab):
    lab.run(f"strategy={__name__}.Counting rounds=1")
    assert lab.summary()["exchanged_bytes"] == pytest.approx(7)


@pytest.mark.extended
def test_the_simulation_engine_has_no_count_and_no_notice(tmp_path, caplog):
    config = {
        "overrides": "dataset=synthetic strategy=cocod_sgd K=2 H=1 rounds=1 runtime=loop",
        "folder": str(tmp_path),
        "nodes": str(tmp_path / "checkpoint/nodes"),
    }
    run_in_process(server_app, client_app, 2, config)
    assert "exchanged_bytes" not in json.loads((tmp_path / "summary.json").read_text())
    assert "simulated clock" not in caplog.text
