"""Load the splits of a local Hugging Face dataset: the output of `save_to_disk`, or Parquet."""

from collections.abc import Mapping
from importlib import import_module
from pathlib import Path
from typing import Any

from fedlocal.data.loaders.huggingface_splits import files_of_splits
from fedlocal.utils.reading import parsing


def require_datasets(name: str) -> None:
    """Raise ValueError unless the package `datasets`, which the loader `name` needs, is there."""
    try:
        import_module("datasets")
    except ImportError as error:
        raise ValueError(f"dataset={name} needs the package: uv pip install datasets") from error


def folder_splits(name: str, path: Path, reading: int = 3) -> dict[str, Any]:
    """Return the splits by name, each a `datasets.Dataset`; a single one is `all`.

    Args:
        name: The loader, for messages.
        path: The folder.
        reading: See `fedlocal.data.huggingface`.

    Raises:
        FileNotFoundError: No folder at `path`.
        ValueError: The folder holds no dataset.
    """
    from datasets import load_from_disk

    if not path.is_dir():
        raise FileNotFoundError(f"dataset {name}: no folder {path}; save_to_disk writes one")
    files = sorted(path.rglob("*.parquet"))
    parts = files_of_splits(path, files, reading) if files else {}
    with parsing(path, "a dataset", "write it with .save_to_disk(...) of datasets"):
        saved = _read_parquet(parts) if files else load_from_disk(str(path))
    if not isinstance(saved, Mapping):
        return {"all": saved}
    return {str(split): part for split, part in saved.items()}


def _read_parquet(splits: Mapping[str, list[Path]]) -> dict[str, Any]:
    from datasets import Dataset
    from datasets.table import InMemoryTable
    from pyarrow.parquet import read_table

    return {name: Dataset(InMemoryTable(read_table(each))) for name, each in splits.items()}
