"""Store a private run's epsilon and delta in the metadata of its model files."""

import json
import shutil
from collections.abc import Mapping
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

from safetensors import safe_open

from fedlocal.migrations import FORMAT, upgrade
from fedlocal.utils.files.reading import wrap_parse_errors
from fedlocal.utils.files.run_layout import REQUESTED_STEPS

METADATA_KEYS = ("fedlocal_epsilon", "fedlocal_delta")
_CAVEAT_KEY = "fedlocal_caveat"
_FORMAT_KEY = "fedlocal_format"
# Key in the privacy report of the best round, whose choice depends on the later rounds too.
EPSILON_OF_RUN = "epsilon_of_run"


class Guarantee(NamedTuple):
    """The (epsilon, delta) differential privacy guarantee of a model, and any caveat on it."""

    epsilon: float
    delta: float
    caveat: str = ""


# No privacy. This also applies to personalized models: accounting covers only what clients send.
UNPROTECTED = Guarantee(inf, 0.0)


def get_dp_guarantee(privacy_report: Mapping[str, Any]) -> Guarantee | None:
    """Return the (epsilon, delta) of a `Result.privacy` report; None if the run is not private."""
    if not privacy_report:
        return None
    epsilon = privacy_report.get(EPSILON_OF_RUN, privacy_report.get("epsilon"))
    return Guarantee(
        inf if epsilon is None else float(epsilon),
        float(privacy_report.get("delta", 0.0)),
        str(privacy_report.get("caveat", "")),
    )


def write_dp_guarantee(model_file: Path, guarantee: Guarantee | None) -> None:
    """Add epsilon and delta, if given, to the metadata of the temporary safetensors file.

    The header is rewritten with sorted metadata to keep the file reproducible, because the
    safetensors library orders metadata at random.
    """
    if guarantee is None:
        return
    marked = model_file.with_suffix(".marked")
    with model_file.open("rb") as source, marked.open("wb") as file:
        header_length = int.from_bytes(source.read(8), "little")
        tensors = json.loads(source.read(header_length))
        # Transformers refuses metadata without a format.
        metadata = {"format": "pt"} | tensors.pop("__metadata__", {}) | {_FORMAT_KEY: str(FORMAT)}
        metadata |= zip(METADATA_KEYS, map(str, guarantee[:2]), strict=True)
        metadata |= {_CAVEAT_KEY: guarantee.caveat} if guarantee.caveat else {}
        header = json.dumps({"__metadata__": dict(sorted(metadata.items()))} | tensors).encode()
        header += b" " * (-len(header) % 8)
        file.write(len(header).to_bytes(8, "little") + header)
        shutil.copyfileobj(source, file)
    marked.replace(model_file)


def read_dp_guarantee(path: Path) -> Guarantee | None:
    """Read the privacy (epsilon, delta) from a model file's metadata; None if it has none.

    Raises:
        FileRefused: The file or its guarantee is damaged.
    """
    if path.suffix != ".safetensors":
        return None
    with (
        wrap_parse_errors(path, "a model with its epsilon and delta"),
        safe_open(path, "pt") as file,
    ):
        metadata = file.metadata() or {}
        if metadata.keys().isdisjoint(METADATA_KEYS):
            return None
        epsilon, delta = (float(metadata[key]) for key in METADATA_KEYS)
        if not (epsilon >= 0 and delta >= 0):
            raise ValueError(f"both must be at least 0, got {epsilon, delta}")
        stored = {
            "format": int(metadata.get(_FORMAT_KEY, 1)),
            "caveat": metadata.get(_CAVEAT_KEY, ""),
            "sites": path.with_name(REQUESTED_STEPS).exists(),
        }
        return Guarantee(epsilon, delta, upgrade("guarantee", stored, path)["caveat"])
