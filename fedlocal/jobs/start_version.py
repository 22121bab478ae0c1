"""Find the version of fedlocal that began a run or a sweep."""

import json
from contextlib import suppress
from pathlib import Path

from fedlocal.jobs.provenance import (
    Origin,
    load_origin,
)
from fedlocal.utils.atomic import write_atomically
from fedlocal.utils.formats import (
    FORMAT,
    parse_major_minor,
)
from fedlocal.utils.reading import read_json, wrap_parse_errors
from fedlocal.utils.run_layout import BEGAN, ORIGIN
from fedlocal.utils.source_code import hash_fedlocal_sources
from fedlocal.utils.version import __version__


def find_legacy_sweep_version(sweep_folder: Path) -> str | None:
    """Return the fedlocal version that began a sweep if it is older than 0.5; otherwise None.

    If fedlocal has changed since the sweep began, that version is also saved in the sweep's folder.
    """
    version = record_sweep_start_version(sweep_folder)
    return version if version is not None and is_legacy_version(version) else None


def record_sweep_start_version(sweep_folder: Path) -> str | None:
    """Return the fedlocal version that began a sweep before an upgrade, and save it in a file.

    The file in the sweep's folder is needed because a resumed job overwrites its own stored
    version. Return None and save nothing if the sweep has no jobs, or began with the current code.
    """
    if (sweep_folder / BEGAN).is_file():
        with wrap_parse_errors(sweep_folder / BEGAN, "the version that began a sweep"):
            return str(read_json(sweep_folder / BEGAN)["fedlocal"])
    if (first := load_first_job_provenance(sweep_folder)) is None or not has_code_changed(first):
        return None
    version = first.versions["fedlocal"]
    write_atomically(
        sweep_folder / BEGAN, json.dumps({"format": FORMAT, "fedlocal": version}) + "\n"
    )
    return version


def read_start_version_of_sweep(job_folder: Path) -> str | None:
    """Return the saved version that began a job's sweep before an upgrade, if there is one."""
    sweep_folder = job_folder.parent
    return record_sweep_start_version(sweep_folder) if (sweep_folder / BEGAN).is_file() else None


def is_legacy_version(version: str) -> bool:
    """Return whether a fedlocal version is older than 0.5."""
    return parse_major_minor(version) < (0, 5)


def has_code_changed(origin: Origin) -> bool:
    """Return whether a stored run used a different version or source code of fedlocal."""
    current_hashes = {
        name: sha for name, sha in hash_fedlocal_sources().items() if name.startswith("fedlocal/")
    }
    return (
        origin.versions["fedlocal"] != __version__
        or not current_hashes.items() <= origin.code.items()
    )


def load_first_job_provenance(sweep_folder: Path) -> Origin | None:
    """Load the stored settings and versions (origin.json) of the first job in a sweep's folder.

    This is job 0 if it has that file, and otherwise the first job with a readable one. Return None
    if that fails; damaged files raise no error here.
    """
    first_job = [sweep_folder / "0"] if (sweep_folder / "0" / ORIGIN).is_file() else []
    for folder in first_job or sorted(path.parent for path in sweep_folder.glob(f"*/{ORIGIN}")):
        # A job reports its own damaged file.
        with suppress(ValueError):
            return load_origin(folder)
    return None
