"""Tie a checkpoint to its run by digests of the record's settings and data."""

import torch

from fedlocal.methods.simulation import AnySimulation
from fedlocal.runs.checkpoints.fingerprint import Identity
from fedlocal.runs.checkpoints.legacy_digests import digest_legacy_settings
from fedlocal.runs.record.data import digest_data_like_checkpoint
from fedlocal.runs.record.description import digest_settings_and_model
from fedlocal.utils.source_code import get_version_with_source_hash, strip_source_hash

# Prefix of `Identity.run` since format 7.
_RECORD_PREFIX = "record:"


def uses_current_digest_scheme(saved_identity: Identity) -> bool:
    """Return whether a checkpoint's settings digest uses the current scheme, not the legacy one.

    Since checkpoint format 7, the digest is computed from the settings in the run's `RunRecord`.
    """
    return saved_identity.run.startswith(_RECORD_PREFIX)


def digest_run(sim: AnySimulation, model_digest: str = "") -> str:
    """Return `Identity.run`; with `model_digest`, that of the same run with that initial model."""
    return _RECORD_PREFIX + digest_settings_and_model(sim, model_digest)


def compute_run_identity(sim: AnySimulation, saved_identity: Identity | None = None) -> Identity:
    """Return the digests of a run's settings and data.

    If `saved_identity` is the identity in a checkpoint, the digests are computed as that
    checkpoint's version computed them, so that both can be compared.
    """
    if saved_identity is None or uses_current_digest_scheme(saved_identity):
        settings = digest_run(sim)
    else:
        settings = digest_legacy_settings(sim, strip_source_hash(saved_identity.version))
    data = digest_data_like_checkpoint(sim, saved_identity)
    return Identity(settings, data, torch.get_num_threads(), get_version_with_source_hash())
