"""Carry a resumed run's partition in its configuration, to every process that builds the run."""

import zlib
from base64 import b64decode, b64encode
from io import BytesIO
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, open_dict

from fedlocal.config.partitions_used import Partition, digest, load_npz
from fedlocal.utils.reading import wrap_parse_errors
from fedlocal.utils.run_layout import PARTITION

STORED_PARTITION_KEY = "_partition_"


def encode_stored_partition(folder: Path) -> str:
    """Return the partition file of a run as a text that an override can hold."""
    return b64encode(zlib.compress((folder / PARTITION).read_bytes())).decode()


def add_stored_partition(cfg: DictConfig, folder: Path) -> None:
    """Make the build of `cfg` use the partition of the run in `folder`, if it has stored one."""
    if (folder / PARTITION).is_file():
        with open_dict(cfg):
            cfg[STORED_PARTITION_KEY] = encode_stored_partition(folder)


def pop_stored_partition(cfg: DictConfig) -> Partition | None:
    """Remove from `cfg` and return the partition that `add_stored_partition` has added."""
    with open_dict(cfg):
        text = cfg.pop(STORED_PARTITION_KEY, None)
    with wrap_parse_errors(Path(PARTITION), "a partition", "run again in another folder"):
        file: Any = text and BytesIO(zlib.decompress(b64decode(text)))
        return load_npz(file) if text else None


def choose_partition(drawn: Partition, stored: Partition | None) -> Partition:
    """Return the stored partition if it is another split of the same examples, or else `drawn`."""
    if stored is None or digest(stored) == digest(drawn):
        return drawn
    # With other examples, the resume is refused by the digest of its data.
    counts = {(len(one), max(int(rows[-1]) for rows in one)) for one in (drawn, stored)}
    return stored if len(counts) == 1 else drawn
