"""The ClientApp, with only light imports, since Flower starts a process for every message."""

from flwr.app import Context, Message, RecordDict
from flwr.clientapp import ClientApp

from fedlocal.flower.limits.settings import read_privacy_limits
from fedlocal.flower.node.request import (
    build_node_request,
    find_warnings_folder,
    find_worker_folder,
    read_site_settings,
)
from fedlocal.flower.node.worker import call_in_worker, echo_worker_log
from fedlocal.flower.protocol.plain_records import (
    inline_payloads,
    merge_records,
    restore_inlined_payloads,
)
from fedlocal.flower.protocol.refusals import (
    REQUEST_FAILED,
    Refused,
    add_site_name_and_version,
    decode_refusal,
    encode_refusal,
)
from fedlocal.utils.run_warnings import collect_warnings

app = ClientApp()

# Imported where it runs: in this process, or in the node's worker.
HANDLER_ENTRY_POINT = "fedlocal.flower.node.handlers:answer"


@app.query()
def query(message: Message, context: Context) -> Message:
    """Reply to the server's handshake with this node's partition and a summary of its data."""
    return _handle_message("query", message, context)


@app.train()
def train(message: Message, context: Context) -> Message:
    """Train this node's sampled clients for one round."""
    return _handle_message("train", message, context)


@app.evaluate()
def evaluate(message: Message, context: Context) -> Message:
    """Reply to an evaluation message with the requested clients' models or scores.

    The server also uses this message type at the end of a run, to have the site save the trained
    model.
    """
    return _handle_message("evaluate", message, context)


def _handle_message(kind: str, message: Message, context: Context) -> Message:
    """Handle a message, in the node's worker process if any, and store the node's new state."""
    site = read_site_settings(context)
    folder = find_worker_folder(context)
    is_inline = restore_inlined_payloads(message.content)
    try:
        request = build_node_request(kind, message, context)
    except Refused as error:
        refusal = encode_refusal(REQUEST_FAILED, str(error))
        return Message(add_site_name_and_version(refusal, site.name), reply_to=message)
    # The worker reports on the node's data and on the models that it has written.
    with echo_worker_log(folder), collect_warnings() as collected:
        content, stored_records = call_in_worker(
            folder, HANDLER_ENTRY_POINT, request, site, read_privacy_limits(context.node_config)
        )
    if collected.messages and (outbox := find_warnings_folder(context)):
        from fedlocal.runs.warnings_file import append_warnings

        append_warnings(outbox, collected.messages, owner_only=True)
    context.state = RecordDict(dict(stored_records))
    # A node with rules reads refusals, for its audit log.
    if is_inline and not decode_refusal(content):
        inline_payloads(content)
        merge_records(content)
    return Message(content, reply_to=message)
