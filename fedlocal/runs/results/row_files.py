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

from fedlocal.runs.results.model_privacy import Guarantee, write_dp_guarantee
from fedlocal.runs.results.result_files import prepare_for_safetensors
from fedlocal.utils.atomic import write_atomically


def save_tensors_in_row_blocks(
    blocks: Iterable[Mapping[str, Tensor]],
    total_rows: int,
    path: Path,
    guarantee: Guarantee | None = None,
) -> None:
    """Write tensors to a safetensors file block by block, without holding all rows in memory.

    Args:
        blocks: Consecutive slices of all tensors along their first axis, by tensor name.
        total_rows: Total number of rows of each tensor.
        path: The output file.
        guarantee: Privacy epsilon and delta for the file's metadata, if any.
    """

    def write(draft: Path) -> None:
        with draft.open("wb") as file:
            rows_written = 0
            for block in blocks:
                rows = max(map(len, block.values()), default=0)
                _write_row_block(
                    file,
                    memoryview(save(prepare_for_safetensors(block, path))),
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

    Args:
        file: The file of all rows.
        data: The block, serialized as a safetensors file.
        first_row: Index of the block's first row among all rows.
        num_rows: Number of rows in the block.
        total_rows: Number of rows in the file.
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
