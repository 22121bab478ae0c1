"""Sites of a `Lab` that answer late or never, and a server that is killed."""

import csv

from safetensors.torch import load_file

from fedlocal.flower.protocol import transport
from fedlocal.flower.user_app.inprocess import FIRST_NODE_ID, InProcessGrid


class Killed(BaseException):
    pass


def name_site(lab, message):
    about = message.metadata
    return lab.names[max(about.src_node_id, about.dst_node_id) - FIRST_NODE_ID]


def is_update(message):
    return message.metadata.message_type == "train" and message.metadata.reply_to_message_id


def delay_replies(lab, monkeypatch, **seconds):
    """Hold back each site's updates for so many seconds of the server's clock."""
    due = {}
    push = InProcessGrid.push_messages
    pull = InProcessGrid.pull_messages

    def push_messages(grid, messages):
        ids = push(grid, messages)
        for id_, message in zip(ids, messages, strict=True):
            if message.metadata.message_type == "train":
                due[id_] = transport.monotonic() + seconds.get(name_site(lab, message), 0)
        return ids

    def pull_messages(grid, ids):
        return pull(grid, [id_ for id_ in ids if due.get(id_, 0) <= transport.monotonic()])

    monkeypatch.setattr(InProcessGrid, "push_messages", push_messages)
    monkeypatch.setattr(InProcessGrid, "pull_messages", pull_messages)
    return seconds


def kill_at_update(lab, number):
    """Kill the server when a site has computed this update of the command, and stored its state."""
    seen = []

    def carry(message):
        if is_update(message):
            seen.append(message)
            if len(seen) == number:
                raise Killed
        return (message,)

    lab.carry = carry


def read_events(folder):
    """Return the kind and the client of each stored event."""
    with (folder / "arrivals.csv").open() as file:
        return [(row["event"], int(row["client"])) for row in csv.DictReader(file)]


def read_weights(folder):
    return {name: one.tolist() for name, one in load_file(folder / "model.safetensors").items()}
