"""Keep the files with a private run's seed from other users, who could subtract the noise."""

import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from stat import S_IMODE
from typing import Any

from fedlocal.utils.run_layout import (
    CHECKPOINT,
    CURVES,
    ERROR,
    FAILED,
    HYDRA_RECORDS,
    ORIGIN,
    RECORD,
    SUMMARY,
    SWEEP,
    TENSORBOARD,
    WARNINGS,
)

OWNER_ONLY_MODE = 0o600
SUBMITIT = ".submitit"
# What may hold the seed in the folder of a run or a sweep; the curves show the run's name.
FILES_WITH_SEED = (
    HYDRA_RECORDS,
    ORIGIN,
    RECORD,
    SUMMARY,
    CURVES,
    ERROR,
    WARNINGS,
    CHECKPOINT,
    TENSORBOARD,
    "wandb",
    SWEEP,
    FAILED,
    SUBMITIT,
)


def uses_differential_privacy(config: Mapping[Any, Any]) -> bool:
    """Return whether a run configuration enables differential privacy."""
    privacy = config.get("privacy")
    return isinstance(privacy, Mapping) and not str(privacy.get("_target_")).endswith(".nothing")


def protect_seed_files(folder: Path, names: Iterable[str] = FILES_WITH_SEED) -> None:
    """Make the files that may reveal a differentially private run's seed owner-only.

    Anyone who knows the seed could subtract the noise. `names` are the files and subfolders of
    `folder` to protect. Files get mode 600. Subfolders get 700, which also protects files that are
    added later. Missing files, symbolic links and failures of `chmod` are skipped silently.
    """
    for place in (folder / name for name in names):
        for path in (place, *place.rglob("*")):
            # It may be absent, and file systems without permissions may refuse chmod.
            with suppress(OSError):
                if not path.is_symlink():
                    path.chmod(0o700 if path.is_dir() else OWNER_ONLY_MODE)


def choose_inherited_file_mode(*paths: Path) -> int | None:
    """Return the permissions for a new file that must be as protected as the given existing files.

    The result is 0o600 (owner only) if any of the files has that mode, as in a differentially
    private run. Otherwise it is None, which stands for the default permissions.
    """
    modes = (S_IMODE(path.stat().st_mode) for path in paths if path.exists())
    return OWNER_ONLY_MODE if OWNER_ONLY_MODE in modes else None


@contextmanager
def use_owner_only_umask() -> Iterator[None]:
    """Make the files and folders created inside the context accessible only to their owner.

    The umask applies to all threads of the process, so use this only in command-line programs.
    """
    before = os.umask(0o077)
    try:
        yield
    finally:
        os.umask(before)
