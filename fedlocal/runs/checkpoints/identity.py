"""Tie a checkpoint to its run by digests of the record's settings and data."""

import torch

from fedlocal.methods.simulation import AnySimulation
from fedlocal.runs.checkpoints.fingerprint import Identity
from fedlocal.runs.checkpoints.legacy_digests import digest_legacy_settings
from fedlocal.runs.record.data import digest_comparable_data
from fedlocal.runs.record.description import digest_settings
from fedlocal.utils.source_code import identify_code, strip_digest

# Prefix of `Identity.run` since format 7.
_RECORD_PREFIX = "record:"


def has_record_digest(saved_identity: Identity) -> bool:
    """Return whether a checkpoint's settings digest uses the current scheme, not the legacy one.

    Since checkpoint format 7, the digest is computed from the settings in the run's `RunRecord`.
    """
    return saved_identity.run.startswith(_RECORD_PREFIX)


def identify_run(sim: AnySimulation, saved_identity: Identity | None = None) -> Identity:
    """Return the digests of a run's settings and data.

    If `saved_identity` is the identity in a checkpoint, the digests are computed as that
    checkpoint's version computed them, so that both can be compared.
    """
    if saved_identity is None or has_record_digest(saved_identity):
        settings = _RECORD_PREFIX + digest_settings(sim)
    else:
        settings = digest_legacy_settings(sim, strip_digest(saved_identity.version))
    data = digest_comparable_data(sim, saved_identity)
    return Identity(settings, data, torch.get_num_threads(), identify_code())
