"""Read conversations from a JSON or JSONL file of chats or instructions."""

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from fedlocal.data.loaders.text.chat_forms import (
    ChatRecordParser,
    describe_json_value,
    require_string,
)
from fedlocal.data.loaders.text.json_records import read_records
from fedlocal.utils.reading import FileRefused
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Numbers stay as they are written, and NaN is an empty cell of a table.
_DECODER = json.JSONDecoder(parse_int=str, parse_float=str, parse_constant=lambda _: None)


class Conversation(NamedTuple):
    """One example of a chat file.

    Attributes:
        location: The file and line, for error messages.
        messages: The messages, each with a role, a content and perhaps reasoning.
        answer_indices: Indices of the messages to train on.
        client: Name of the example's client; "" for none.
    """

    location: str
    messages: list[dict[str, str]]
    answer_indices: list[int]
    client: str


def read_conversations(
    path: Path,
    client: str | None,
    required: bool = True,
    fields: Mapping[str, str | None] | None = None,
    reading: int = 2,
    label: str | None = None,
) -> list[Conversation]:
    """Return the examples of a file, and log the keys that are not read.

    Args:
        path: JSON lines, or an array.
        client: Key that names the client of an example; None for none.
        required: Whether every example must have this key.
        fields: See `fedlocal.data.instructions`.
        reading: Loader version; see `fedlocal.data.instructions`.
        label: Key that `read_labels` reads.

    Raises:
        ValueError: No example, or a malformed one, named by its line.
    """
    conversations = list[Conversation]()
    reader = ChatRecordParser(fields or {}, client, reading)
    for location, record in read_records(path, _DECODER):
        turns = reader.parse_turns(location, record)
        if not any(turn.message["role"] == "assistant" for turn in turns):
            raise FileRefused(f"{location}: no answer; one message needs the role assistant")
        answers = [index for index, turn in enumerate(turns) if turn.is_target]
        client_name = "" if client is None else _read_name(location, record, client, required)
        conversations.append(
            Conversation(location, [turn.message for turn in turns], answers, client_name)
        )
    if not conversations:
        raise FileRefused(f"{path} has no example; each line is one, in JSON")
    unread = {
        "keys": reader.ignored_keys - {client, label},
        "keys of messages": reader.ignored_message_keys,
    }
    for what, keys in unread.items():
        if keys:
            log.warning("%s: %s that are not read: %s", path, what, ", ".join(sorted(keys))[:200])
    return conversations


def read_labels(path: Path, key: str) -> list[str]:
    """Return each example's value of a key; raise ValueError for an example without one."""
    records = read_records(path, _DECODER)
    return [_read_name(location, record, key, True, "label") for location, record in records]


def _read_name(
    location: str, record: dict[str, Any], key: str, required: bool, setting: str = "client"
) -> str:
    """Return the client or label name under a record's `key`; "" if an optional name is missing.

    `setting` is the dataset option that has selected the key, for the error message.
    """
    name = require_string(location, key, record.get(key)).strip()
    if required and not name:
        raise FileRefused(
            f"{location}: dataset.{setting}={key} has no value here; the example"
            f" {describe_json_value(record)}"
        )
    # A table writes 7.0 for 7 once its column has had an empty cell.
    return re.sub(r"^(\d+)\.0$", r"\1", name)
