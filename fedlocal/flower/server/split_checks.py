"""Decide from a site's handshake whether its held-out rows are still those of the run."""

from fedlocal.data.loaders.nodes.row_sides import IMMOVABLE, MIXED_GROUP, UNRECOGNIZED
from fedlocal.flower.handshake import HandshakeReply
from fedlocal.flower.sites import Site
from fedlocal.flower.split_status import RECORDED, TOO_FEW, UNPROVEN, read_split_status

_REASONS = {
    UNRECOGNIZED: (
        "its data have changed, and too few of its rows are recognized as held out or as training"
        " rows. This also happens if a site's function fits a scaling or a vocabulary to the data."
        " Restore the data"
    ),
    MIXED_GROUP: (
        "its data have changed, and a group now has both held-out rows and rows that the run has"
        " trained on. Remove that group or restore the data"
    ),
    IMMOVABLE: (
        "its data have changed, and rows have moved between its training set and its test set,"
        " which are read in different ways. Return each row to its earlier set"
    ),
    TOO_FEW: (
        "its data have changed, and fewer held-out rows remain than its rule allow.least_rows"
        " needs. Restore the data"
    ),
}


def has_data_changed(site: Site, handshake: HandshakeReply) -> bool:
    """Return whether a site's handshake reports another row count or data version than stored."""
    return (site.examples, site.data_version) != (
        handshake.machine.examples,
        handshake.data_version,
    )


def explain_possible_split_change(site: Site, handshake: HandshakeReply) -> str:
    """Return why a site's train/test split may have changed, with the remedy; "" if it is valid."""
    status = read_split_status(handshake.machine.outline)
    if not site.examples or status in ("", RECORDED):
        return ""
    if status in _REASONS:
        return _REASONS[status]
    lost = "it has lost its record of the held-out rows. Restore the site's state folder"
    if site.data_changes:
        return lost
    if has_data_changed(site, handshake):
        return f"{lost}, or the data that the run began with"
    if status == UNPROVEN:
        return f"{lost}, or confirm there that the data are unchanged, as the site's log describes"
    return ""
