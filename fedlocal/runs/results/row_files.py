"""Write safetensors files with one row per client, a few rows at a time.

safetensors needs all rows in memory, so each block of rows is serialized separately, and its bytes
are copied to their offsets in the file. A file consists of the length of its header in 8 bytes, the
header in JSON, and the tensors.
"""

import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import BinaryIO

from safetensors.torch import save
from torch import Tensor

from fedlocal.runs.results.model_privacy import Guarantee, write_guarantee
from fedlocal.runs.results.result_files import prepare_for_safetensors
from fedlocal.utils.atomic import write_atomically


def save_rows(
    parts: Iterable[Mapping[str, Tensor]],
    count: int,
    path: Path,
    guarantee: Guarantee | None = None,
) -> None:
    """Write tensors [count, ...] as `save_tensors` does, given their consecutive rows in parts."""

    def write(draft: Path) -> None:
        with draft.open("wb") as file:
            done = 0
            for part in parts:
                rows = max(map(len, part.values()), default=0)
                _write_part(
                    file, memoryview(save(prepare_for_safetensors(part, path))), done, rows, count
                )
                done += rows
        write_guarantee(draft, guarantee)

    write_atomically(path, write)


def _write_part(file: BinaryIO, data: memoryview, first: int, rows: int, count: int) -> None:
    """Copy the serialized rows from `first` on into the file of `count` rows, with its header."""
    body = 8 + int.from_bytes(data[:8], "little")
    part = json.loads(bytes(data[8:body]))
    whole = {
        name: about
        | {"shape": [count, *about["shape"][1:]]}
        | {"data_offsets": [offset // rows * count for offset in about["data_offsets"]]}
        for name, about in part.items()
    }
    header = json.dumps(whole, separators=(",", ":"), ensure_ascii=False).encode()
    header += b" " * (-len(header) % 8)
    file.seek(0)
    file.write(len(header).to_bytes(8, "little") + header)
    for name, about in part.items():
        start, end = about["data_offsets"]
        file.seek(8 + len(header) + whole[name]["data_offsets"][0] + (end - start) // rows * first)
        file.write(data[body + start : body + end])
