"""Small payloads travel as plain records in a deployment."""

import pytest
from flwr.app import ConfigRecord, RecordDict

from fedlocal.flower import client_app, run_in_process, server_app
from fedlocal.flower.host.isolation import MARKER_VARIABLE
from fedlocal.flower.protocol.plain_records import (
    MAX_INLINE_BYTES,
    inline_payloads,
    restore_inlined_payloads,
)
from fedlocal.flower.protocol.records import decode_reply, encode_reply


@pytest.mark.parametrize("size", [0, 7, MAX_INLINE_BYTES, MAX_INLINE_BYTES + 1])
def test_only_small_payloads_lose_their_array(size, caplog):
    content = encode_reply([b"x" * size])
    inline_payloads(content)
    assert bool(content.array_records) == (size > MAX_INLINE_BYTES)
    assert restore_inlined_payloads(content) == (size <= MAX_INLINE_BYTES)
    assert [*decode_reply(content, 1)] == [b"x" * size]
    assert not caplog.records


@pytest.mark.parametrize("payloads", ["x", [b"x"], 1, b"too long"])
def test_malformed_payloads_are_refused(payloads):
    content = RecordDict({**encode_reply([b"x"]), "uploads": ConfigRecord({"payloads": payloads})})
    restore_inlined_payloads(content)
    with pytest.raises(ValueError, match=r"no payloads|was expected"):
        decode_reply(content, 1)


@pytest.mark.extended
def test_a_deployment_sends_no_small_arrays_and_gets_the_same_model(tmp_path, monkeypatch):
    def run(name):
        arrays = []

        def carry(message):
            arrays.extend(message.content.array_records)
            if message.metadata.reply_to_message_id and message.metadata.message_type == "train":
                assert len(message.content) == (1 if name == "deployed" else 2)
            return [message]

        config = {"overrides": "K=2 H=2 rounds=2", "folder": str(tmp_path / name)}
        run_in_process(server_app.app, client_app.app, 2, config, carry=carry)
        return len(arrays), (tmp_path / name / "model.safetensors").read_bytes()

    count, model = run("simulated")
    monkeypatch.setenv(MARKER_VARIABLE, "test")
    monkeypatch.setattr(server_app, "start_garbage_collector_thread", lambda: None)
    assert (count, run("deployed")) == (8, (0, model))
