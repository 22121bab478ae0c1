"""Tie a checkpoint to its run by digests of the record's settings and data."""

import torch

from fedlocal.methods.simulation import AnySimulation
from fedlocal.runs.checkpoints.fingerprint import Identity
from fedlocal.runs.checkpoints.legacy_digests import digest_legacy_settings
from fedlocal.runs.record.data import digest_comparable_data
from fedlocal.runs.record.description import digest_settings
from fedlocal.utils.source_code import identify_code, strip_digest

# Prefix of `Identity.run` since format 7.
_RECORDED = "record:"


def is_recorded(saved: Identity) -> bool:
    """Return whether a checkpoint is of a version that writes a record."""
    return saved.run.startswith(_RECORDED)


def identify_run(sim: AnySimulation, saved: Identity | None = None) -> Identity:
    """Return the identity of a run, in a form that is comparable with `saved`."""
    if saved is None or is_recorded(saved):
        settings = _RECORDED + digest_settings(sim)
    else:
        settings = digest_legacy_settings(sim, strip_digest(saved.version))
    data = digest_comparable_data(sim, saved)
    return Identity(settings, data, torch.get_num_threads(), identify_code())
