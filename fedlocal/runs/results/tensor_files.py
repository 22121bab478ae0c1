"""Write safetensors files, with a private run's epsilon and delta in their metadata.

A file consists of the length of its header in 8 bytes, the header in JSON, and the tensors.
"""

import json
import shutil
from collections.abc import Iterable, Mapping
from math import inf
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import torch
from safetensors import safe_open
from safetensors.torch import save, save_file
from torch import Tensor

from fedlocal.migrations import FORMAT, upgrade
from fedlocal.utils.files.reading import wrap_parse_errors
from fedlocal.utils.files.run_layout import REQUESTED_STEPS
from fedlocal.utils.files.writing import write_atomically
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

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


def save_tensors(
    tensors: Mapping[str, Tensor], path: Path, guarantee: Guarantee | None = None
) -> None:
    """Write named tensors to a safetensors file atomically.

    Tied tensors are stored under each name, and complex128 as complex64. The epsilon and delta of a
    privacy `guarantee` go into the file's metadata.
    """

    def write(draft: Path) -> None:
        save_file(_prepare_for_safetensors(tensors, path), draft)
        write_dp_guarantee(draft, guarantee)

    write_atomically(path, write)


def _prepare_for_safetensors(tensors: Mapping[str, Tensor], path: Path) -> dict[str, Tensor]:
    """Return the tensors as safetensors accepts them: without shared memory or complex128.

    `path` only names the file in a warning.
    """
    prepared = dict[str, Tensor]()
    seen_pointers = set[int]()
    for name, tensor in tensors.items():
        values = tensor.detach()
        if values.dtype == torch.complex128:
            # safetensors has no complex128.
            values = values.to(torch.complex64)
            if not torch.equal(values.to(tensor), tensor):
                log.warning("%s: %s is complex128 and is saved as complex64", path.name, name)
        # safetensors refuses two names for the same memory.
        prepared[name] = (
            values.clone() if values.data_ptr() in seen_pointers else values.contiguous()
        )
        seen_pointers.add(values.data_ptr())
    return prepared


def save_tensors_in_row_blocks(
    blocks: Iterable[Mapping[str, Tensor]],
    total_rows: int,
    path: Path,
    guarantee: Guarantee | None = None,
) -> None:
    """Write tensors to a safetensors file block by block, without holding all rows in memory.

    `blocks` are consecutive slices of all tensors along their first axis, by tensor name. Each is
    serialized separately, and its bytes are copied to their offsets in the file.
    """

    def write(draft: Path) -> None:
        with draft.open("wb") as file:
            rows_written = 0
            for block in blocks:
                rows = max(map(len, block.values()), default=0)
                _write_row_block(
                    file,
                    memoryview(save(_prepare_for_safetensors(block, path))),
                    first_row=rows_written,
                    num_rows=rows,
                    total_rows=total_rows,
                )
                rows_written += rows
        write_dp_guarantee(draft, guarantee)

    write_atomically(path, write)


def _write_row_block(
    file: BinaryIO, data: memoryview, first_row: int, num_rows: int, total_rows: int
) -> None:
    """Copy one block of rows to its offsets in a safetensors file, and write the file's header.

    `data` has `num_rows` of the file's `total_rows`, serialized as a safetensors file.
    """
    data_start = 8 + int.from_bytes(data[:8], "little")
    block_entries = json.loads(bytes(data[8:data_start]))
    file_entries = {}
    for name, entry in block_entries.items():
        shape = [total_rows, *entry["shape"][1:]]
        offsets = [offset // num_rows * total_rows for offset in entry["data_offsets"]]
        file_entries[name] = entry | {"shape": shape, "data_offsets": offsets}
    header = json.dumps(file_entries, separators=(",", ":"), ensure_ascii=False).encode()
    header += b" " * (-len(header) % 8)
    file.seek(0)
    file.write(len(header).to_bytes(8, "little") + header)
    for name, entry in block_entries.items():
        start, end = entry["data_offsets"]
        tensor_start = 8 + len(header) + file_entries[name]["data_offsets"][0]
        row_bytes = (end - start) // num_rows
        file.seek(tensor_start + row_bytes * first_row)
        file.write(data[data_start + start : data_start + end])
