"""The status of a site's stored train/test split, which the site reports at the handshake.

The causes of `fedlocal.data.loaders.nodes.row_sides.UnknownSides` are further statuses.
"""

import json

SPLIT = "split"
# The rows are split into training and held-out rows as recorded.
RECORDED = "recorded"
# There is no record, but the handshake tells whether the data have changed.
UNRECORDED = "unrecorded"
# There is no record, and the handshake shows a change only if the row count differs.
UNPROVEN = "unproven"
# The remaining held-out rows are fewer than `allow.least_rows`.
TOO_FEW = "too few rows"


def add_split_status(data_summary_json: str, status: str) -> str:
    """Return a site's `data_summary_json` with the status of its train/test split added.

    The status, such as `RECORDED`, tells the server whether the site still holds out the same rows.
    """
    return json.dumps(json.loads(data_summary_json or "{}") | {SPLIT: status})


def read_split_status(data_summary_json: str) -> str:
    """Return the status of a site's train/test split from its `data_summary_json`.

    The status, such as `RECORDED`, says whether the site still holds out the same rows. It is "" if
    the run does not evaluate on the clients.
    """
    return str(json.loads(data_summary_json or "{}").get(SPLIT, ""))
