"""The status of a site's record of held-out rows, in the outline of its handshake.

The causes of `fedlocal.data.loaders.nodes.row_sides.UnknownSides` are further statuses.
"""

import json

SPLIT = "split"
# The rows have their recorded sides.
RECORDED = "recorded"
# There is no record, but the handshake tells whether the data have changed.
UNRECORDED = "unrecorded"
# There is no record, and the handshake shows a change only if the row count differs.
UNPROVEN = "unproven"
# The remaining held-out rows are fewer than `allow.least_rows`.
TOO_FEW = "too few rows"


def add_split_status(outline: str, status: str) -> str:
    """Return an outline with a status."""
    return json.dumps(json.loads(outline or "{}") | {SPLIT: status})


def read_split_status(outline: str) -> str:
    """Return the status; "" in a run that scores no clients, and before version 0.8."""
    return str(json.loads(outline or "{}").get(SPLIT, ""))
