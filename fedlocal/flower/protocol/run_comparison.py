"""Compare a node's run with the server's, part by part, when their digests differ.

Processors round differently, so the initial weights and preprocessed data of two machines may
differ in their last bits. Floating-point tensors are therefore compared by sketches, and all other
parts exactly.
"""

import json
from functools import cache
from hashlib import shake_128
from typing import Any

import numpy as np
import torch
from flwr.app import ConfigRecord, RecordDict
from torch import Tensor, nn

from fedlocal.data.windows.lazy_windows import fingerprint_windows
from fedlocal.methods.simulation import (
    AnySimulation,
    MethodSimulation,
)
from fedlocal.objective.network.frozen import split_into_blocks
from fedlocal.rounds.privacy.example import SiteAccount
from fedlocal.runs.checkpoints.fingerprint import (
    digest_array_contents,
    digest_data_and_partition,
)
from fedlocal.runs.record.description import (
    collect_initial_model_parts,
    digest_values,
    get_local_training_settings,
)
from fedlocal.utils.source_code import __version__

# Record of the handshake with the server's parts, and of a node with two digests that agree.
PARTS = "run-parts"
# Values that one row of a sketch covers.
_SKETCH_BLOCK_SIZE = 1 << 16
# Largest difference of a projection, relative to the block's norm, by the bytes of a value. In 16
# bits, a difference in the last bit of float32 occasionally changes a value by half a percent.
_TOLERANCES = {2: 1e-3, 4: 1e-5, 8: 1e-5}
_MAX_LISTED_DIFFERENCES = 3


def digest_run_setup(sim: AnySimulation) -> str:
    """Hash the settings, initial model, data and version that the server and nodes must share."""
    parts = (
        get_local_training_settings(sim)
        | collect_initial_model_parts(sim)
        | {"the version": __version__}
    )
    if examples := [*_get_training_tensors(sim).values()]:
        parts["the data"] = digest_data_and_partition(
            examples, sim.clients, use_file_fingerprints=True
        )
    return digest_values(parts)


def fingerprint_settings_and_tensors(sim: AnySimulation) -> str:
    """Return JSON with a fingerprint of each setting, model tensor and data tensor of a run.

    The server sends it to the nodes, which check that they have built the same run. Floating-point
    tensors are summarized by random projections, so that the check can tolerate rounding
    differences. All other values are hashed.
    """
    parts = _collect_settings_and_tensors(sim)
    return json.dumps({name: _fingerprint_setting_or_tensor(part) for name, part in parts.items()})


def explain_run_mismatch(
    sim: AnySimulation, digests: list[str], content: RecordDict, stored_records: RecordDict
) -> str:
    """Describe how the run that a node has built differs from the server's.

    Args:
        sim: The node's run.
        digests: The hash of the node's run, followed by the hash of the server's.
        content: The server's message. Only its first message, the handshake, has fingerprints of
            the individual settings and tensors, which are compared if the hashes differ.
        stored_records: The node's persistent records. A pair of hashes that passes the comparison
            is stored here, and accepted in later messages.

    Returns:
        The error text; "" if the runs are equal up to floating-point rounding.
    """
    node_digest, server_digest = digests
    if (
        node_digest == server_digest
        or stored_records.config_records.get(PARTS, {}).get(PARTS) == digests
    ):
        return ""
    advice = "both need the same fedlocal, the same overrides, the same torch and the same files"
    if PARTS not in content:
        return (
            f"this machine's run has the digest {node_digest[:12]},"
            f" the server's {server_digest[:12]}; {advice}"
        )
    if names := list_fingerprint_mismatches(sim, str(content.config_records[PARTS][PARTS])):
        listed = ", ".join(names[:_MAX_LISTED_DIFFERENCES])
        if len(names) > _MAX_LISTED_DIFFERENCES:
            listed += f" and {len(names) - _MAX_LISTED_DIFFERENCES} more"
        return f"its run differs from the server's in {listed}; {advice}"
    stored_records[PARTS] = ConfigRecord({PARTS: digests})
    return ""


def list_fingerprint_mismatches(sim: AnySimulation, remote_json: str) -> list[str]:
    """List the names of the settings and tensors in which a run differs from another machine's.

    `remote_json` has that machine's fingerprint of each setting and tensor. Differences from
    floating-point rounding are ignored.
    """
    local_parts = _collect_settings_and_tensors(sim)
    remote_parts = json.loads(remote_json)
    shared = local_parts.keys() & remote_parts.keys()
    return [
        name
        for name in local_parts | remote_parts
        if name not in shared or not _matches_fingerprint(local_parts[name], *remote_parts[name])
    ]


def _collect_settings_and_tensors(sim: AnySimulation) -> dict[str, Any]:
    """Return the settings, model tensors and data that all machines must share, by name."""
    parts = (
        get_local_training_settings(sim)
        | collect_initial_model_parts(sim)
        | _get_training_tensors(sim)
    )
    if isinstance(account := sim.account, SiteAccount):
        # The node's objective has the noise that it has calibrated for itself.
        parts["privacy"] = account.facts["clip"], account.noise, account.calibration
    if sim.clients.here is None:
        parts["the partition"] = digest_data_and_partition(
            [], sim.clients, use_file_fingerprints=False
        )
    return parts | {"the version": __version__}


def _get_training_tensors(sim: AnySimulation) -> dict[str, Tensor]:
    """Return the training inputs and targets by name; {} if each node has its own local data."""
    if sim.clients.here is not None:
        return {}
    source = sim.data.source if isinstance(sim, MethodSimulation) else sim.clients
    return {"the inputs": source.x, "the targets": source.y}


def _fingerprint_setting_or_tensor(part: Any) -> tuple[str, list[list[float]]]:
    """Summarize a setting or tensor for comparison between machines.

    Returns:
        A digest that must match exactly, and a sketch that must match up to rounding. For a
        floating-point tensor, the digest is its dtype and shape, and the sketch has the norm and
        three random projections of each block of values. Anything else is hashed, and has an empty
        sketch.
    """
    if not isinstance(part, Tensor):
        return digest_values({"part": part}), []
    # Subclasses stand for files, whose digests need no arithmetic.
    is_plain = type(part) in (Tensor, nn.Parameter) and part.is_floating_point()
    if not is_plain or part.itemsize not in _TOLERANCES:
        return fingerprint_windows(part) or digest_array_contents(
            part if part.dim() else part[None]
        ), []
    pieces = (rows.reshape(-1).cpu() for rows in split_into_blocks(part.detach()))
    sketch = [_sketch_block(block) for piece in pieces for block in piece.split(_SKETCH_BLOCK_SIZE)]
    return f"{part.dtype}{list(part.shape)}", sketch


def _sketch_block(block: Tensor) -> list[float]:
    """Summarize a 1-D chunk of a tensor by its L2 norm and three fixed random projections.

    Machines compare these four numbers instead of the values. The projections of two chunks differ
    by about the norm of the chunks' difference.
    """
    values = block.double().nan_to_num(1.0, 2.0, 3.0)
    return [float(values.norm()), *(_build_projection_matrix()[:, : len(values)] @ values).tolist()]


@cache
def _build_projection_matrix() -> Tensor:
    """Return the fixed random matrix with which machines project tensors to compare them.

    Its shape is [3, `_SKETCH_BLOCK_SIZE`]. The entries are uniform with variance 1, and identical
    on all machines.
    """
    numbers = np.frombuffer(shake_128(b"fedlocal sketch").digest(6 * _SKETCH_BLOCK_SIZE), "<i2")
    return torch.from_numpy(numbers.reshape(3, _SKETCH_BLOCK_SIZE) * (3**0.5 / 2**15))


def _matches_fingerprint(part: Any, digest: str, sketch: list[list[float]]) -> bool:
    """Return whether a local setting or tensor matches another machine's fingerprint of it."""
    local_digest, local_sketch = _fingerprint_setting_or_tensor(part)
    if local_digest != digest or not local_sketch:
        return local_digest == digest
    differences = abs(np.subtract(local_sketch, sketch))
    block_norms = np.array(local_sketch)[:, :1]
    return bool((differences <= _TOLERANCES[part.itemsize] * block_norms).all())
