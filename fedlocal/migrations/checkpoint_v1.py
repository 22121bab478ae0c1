"""Checkpoints of format 1, which are pickles of fedlocal's own classes.

None of these classes is loaded, and no code of the file runs: each object is read as the name of
its class with its values, the form in which later formats store it.
"""

from pathlib import Path
from typing import Any

import numpy as np
import torch

# Functions that rebuild numpy's arrays. Everything else in a file stays a name.
NUMPY_PREFIX = "numpy."
CLIENT_TABLE_CLASS = "fedlocal.client_table.ClientTable"
CLIENT_TABLE_FIELDS = ("fresh", "blocks", "block", "row")


def load_checkpoint_file(path: Path, mmap: bool) -> dict[str, Any]:
    """Return the plain values in a checkpoint file of any format, with its tensors on the CPU.

    Format 1 holds its history and records in the progress, and no digests that can be compared.
    """
    if not (names := torch.serialization.get_unsafe_globals_in_checkpoint(path)):
        return torch.load(path, map_location="cpu", mmap=mmap, weights_only=True)
    # Each dtype has its own class, which must be on the allowlist of `torch.load`.
    allowed: list[Any] = [type(np.dtype(kind)) for kind in ("?", "i8", "i4", "f8", "f4", "U1")]
    for name in names:
        if name.startswith(NUMPY_PREFIX):
            allowed.append((_resolve_numpy_global(name), name))
        else:
            allowed.append((type(name.rpartition(".")[2], (_StandIn,), {"path": name}), name))
    with torch.serialization.safe_globals(allowed):
        saved = torch.load(path, map_location="cpu", weights_only=True)
    _, progress = saved
    identity = ["fedlocal:Identity", ["", "", torch.get_num_threads()]]
    return {"checkpoint": ["tuple", [identity, _to_checkpoint_encoding(progress)]]}


class _StandIn(tuple[Any, ...]):
    """Stand-in for a pickled object: its values and the name of its class, which is not loaded."""

    path = ""

    def __new__(cls, *values: Any) -> _StandIn:
        return super().__new__(cls, values)


def _resolve_numpy_global(name: str) -> Any:
    """Return the NumPy constructor that a pickle names; raise ValueError if it is not allowed."""
    constructor: Any = {"numpy.ndarray": np.ndarray, "numpy.dtype": np.dtype}.get(name)
    if constructor is None and name.endswith(".multiarray._reconstruct"):
        constructor = np.zeros(0).__reduce__()[0]
    if constructor is None and name.endswith(".multiarray.scalar"):
        constructor = np.float64(0).__reduce__()[0]
    if constructor is None:
        raise ValueError(f"it holds a {name}")
    return constructor


def _to_checkpoint_encoding(value: Any) -> Any:
    """Convert an unpickled value recursively to the encoding of current checkpoints.

    Each container or object becomes a list [type tag, content]: (1, 2) becomes ["tuple", [1, 2]].
    Tensors and Python scalars are unchanged.
    """
    if isinstance(value, _StandIn):
        if value.path == CLIENT_TABLE_CLASS:
            fields = [_to_checkpoint_encoding(vars(value)[key]) for key in CLIENT_TABLE_FIELDS]
            return ["clients", fields]
        module, _, name = value.path.rpartition(".")
        return [f"{module}:{name}", [_to_checkpoint_encoding(each) for each in value]]
    if isinstance(value, tuple | list):
        kind = "tuple" if isinstance(value, tuple) else "list"
        return [kind, [_to_checkpoint_encoding(each) for each in value]]
    if isinstance(value, dict):
        return ["dict", {key: _to_checkpoint_encoding(each) for key, each in value.items()}]
    if isinstance(value, np.ndarray):
        return ["array", torch.from_numpy(value)]
    return value.item() if isinstance(value, np.generic) else value
