"""The plain records of a reply travel as one, and arrive as they were."""

import pytest
from flwr.app import ConfigRecord, MetricRecord, RecordDict

from fedlocal.flower.protocol.plain_records import merge_records, restore_merged_records
from fedlocal.flower.protocol.records import decode_reply, encode_reply


def test_records_keep_their_types_and_values():
    records = {
        **encode_reply([b"x"]),
        "config": ConfigRecord({"a/b": "é", "": b"1", "flag": True, "none": []}),
        "metrics": MetricRecord({"count": 2**63, "sizes": [1, 2], "loss": 1.0}),
        "empty": ConfigRecord(),
    }
    content = RecordDict(records)
    merge_records(content)
    assert {*content} == {"merged", "uploads", "empty"}
    content["merged"] = ConfigRecord.inflate(content["merged"].deflate())
    restore_merged_records(content)
    assert {*content} == {*records}
    for name, record in records.items():
        assert type(content[name]) is type(record) and repr(content[name]) == repr(record)


@pytest.mark.parametrize("path", ["sizes", "other/about/sizes", "metric/about/sizes"])
def test_a_reply_with_a_malformed_entry_is_refused(path):
    content = encode_reply([b"x"])
    merge_records(content)
    del content["merged"]["metric/about/sizes"]
    content["merged"][path] = "text"
    restore_merged_records(content)
    with pytest.raises(ValueError):
        decode_reply(content, 1)
