"""Keep a sweep resumable after a command whose settings were refused."""

from pathlib import Path

from fedlocal.utils.run_layout import FAILED, ORIGIN, SWEEP


class SweepRecord:
    """Hydra's record of a sweep, as it was before the current command.

    `resume=` repeats the settings in that record. Hydra replaces it before any job has checked the
    new settings, so every later resume would repeat a mistake.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder.absolute()
        self._file = self._folder / SWEEP
        self._content = self._file.read_bytes() if self._file.is_file() else None
        self._origin_times = self._read_origin_times()

    def count_failed_jobs(self) -> int:
        """Return how many jobs of the current command have failed."""
        failed = self._folder / FAILED
        return len(failed.read_bytes().splitlines()) if failed.exists() else 0

    def restore_unless_trained(self) -> None:
        """Write the earlier record back, unless a job has begun to train with the new settings."""
        if self._content is not None and self._read_origin_times() == self._origin_times:
            self._file.write_bytes(self._content)

    def _read_origin_times(self) -> dict[Path, int]:
        """Return when each job last stored its settings, which it does before it trains."""
        origins = self._folder.rglob(ORIGIN) if self._content is not None else ()
        return {path: path.stat().st_mtime_ns for path in origins}
