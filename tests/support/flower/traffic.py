"""Run with masks, and pick out messages of the protocol."""

SECURE = "runtime.secure_aggregation=true"


def run(lab, overrides, folder="masked", secure=True):
    """Return the digest of a run's model."""
    lab.folder, lab.messages = lab.home / "runs" / folder, []
    lab.run(f"{SECURE * secure} {overrides}")
    return lab.summary()["params_sha256"]


def site_of(lab, message):
    about = message.metadata
    node = about.src_node_id if about.reply_to_message_id else about.dst_node_id
    return lab.names[[*lab.grid._nodes].index(node)]


def step_of(lab, message):
    """Name the step of the protocol that a message belongs to; None for other messages."""
    asked = message.metadata.reply_to_message_id
    request = next(m for m in lab.messages if m.metadata.message_id == asked) if asked else message
    if "new-offer" in request.content:
        return "offer" if asked else "request for an offer"
    if "terms" in request.content:
        return "masked reply" if asked else "terms"
    return None


def payload(message):
    return message.content["uploads"]["payloads"].data


def masked_payloads(lab):
    replies = (one for one in lab.messages if step_of(lab, one) == "masked reply")
    return [payload(one) for one in replies if "uploads" in one.content]
