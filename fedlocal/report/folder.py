"""Replace the files of a report in its folder, and touch no file that a report did not write."""

import json
import os
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from fedlocal.migrations import FORMAT, read_stored
from fedlocal.migrations.outputs import list_unrecorded_report_files
from fedlocal.utils.files.checksums import hash_file, update_checksums, verify_checksum
from fedlocal.utils.files.reading import FileRefused, wrap_parse_errors
from fedlocal.utils.files.run_layout import CURVES, FAILED, ORIGIN, REPORT_RECORD, SWEEP
from fedlocal.utils.files.writing import DRAFT_PREFIX, delete_file, replace_file, write_atomically


def _name_tables(*stems: str) -> set[str]:
    return {f"{stem}.{kind}" for stem in stems for kind in ("csv", "md", "tex")}


# What a report may write without options. The next report replaces or deletes all of these.
DEFAULT_FILES = {
    *_name_tables("summary", "groups", "target", "published", "by_client", "chosen_values"),
    *(f"{stem}.png" for stem in ("curves", "clients", "heat", "target", "roc", "calibration")),
    "warnings.md",
}
FILES = DEFAULT_FILES | _name_tables("comparison") | {"report.html"}


@contextmanager
def replace_report_files(folder: Path, content: str = "") -> Iterator[Path]:
    """Yield an empty folder, whose files then replace those of the earlier report in `folder`.

    `content` is a digest of what they show, by which `has_report` recognizes them.

    Raises:
        FileRefused: Another file is in the way. `folder` is then unchanged.
    """
    folder.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=folder, prefix=DRAFT_PREFIX) as draft:
        yield Path(draft)
        written = {path.name: path for path in Path(draft).iterdir()}
        own = find_report_files(folder)
        _refuse_other_files(folder, written.keys() - own, "give --out DIR")
        # Both versions are on record, in case the process is killed between two files.
        _write_record(folder, [*(folder / name for name in own), *written.values()])
        for name in own & DEFAULT_FILES - written.keys():
            delete_file(folder / name)
        try:
            for name, path in written.items():
                replace_file(path, folder / name)
        except OSError:
            # The new files would stand beside the earlier ones that remain.
            for name in (name for name, path in written.items() if not path.exists()):
                delete_file(folder / name)
            raise
    if content:
        kept = own - DEFAULT_FILES | written.keys()
        _write_record(folder, [folder / name for name in kept], content)
    # The folder of a run has checksums, also of the curves that the run drew.
    update_checksums(folder, written)


def delete_report(folder: Path) -> None:
    """Delete the files that the next report would replace."""
    for name in find_report_files(folder) & DEFAULT_FILES:
        delete_file(folder / name)


def delete_outdated_files(folder: Path, draft: Path) -> list[str]:
    """Delete the comparison and the page if a draft lists other runs; return their names."""
    own, name = find_report_files(folder), "summary.csv"
    is_same = name not in own or hash_file(folder / name) == hash_file(draft / name)
    outdated = [] if is_same else sorted(own - DEFAULT_FILES)
    for name in outdated:
        delete_file(folder / name)
    return outdated


def has_report(folder: Path, content: str) -> bool:
    """Return whether a folder holds all files of a report with this digest, unchanged."""
    own = find_report_files(folder)
    record = read_stored("report", path) if (path := folder / REPORT_RECORD).exists() else {}
    return record.get("content") == content and own == record["files"].keys()


def record_requested_file(folder: Path, path: Path) -> None:
    """Count the file of `--table` or `--figure` as the report's, if it has one of its names."""
    if path.name in FILES and path.parent.samefile(folder):
        _write_record(folder, [path, *(folder / name for name in find_report_files(folder))])


def check_sweep_folder(folder: Path) -> None:
    """Raise FileRefused if a file is in the way of the report that will end a sweep."""
    remedy = "give another hydra.sweep.dir. fedlocal-report --out DIR writes a report elsewhere"
    names = DEFAULT_FILES if (folder / SWEEP).exists() else DEFAULT_FILES | {FAILED}
    _refuse_other_files(folder, names - find_report_files(folder), remedy)


def _refuse_other_files(folder: Path, names: Collection[str], remedy: str) -> None:
    if others := [name for name in sorted(names) if os.path.lexists(folder / name)]:
        raise FileRefused(
            f"the report would replace {', '.join(others)} in {folder}, which no report has written"
            f" or which was edited since; move {'them' if others[1:] else 'it'}, or {remedy}"
        )


def find_report_files(folder: Path) -> set[str]:
    """Return the names of the files that a report, or the run of this folder, has written."""
    present = {name for name in FILES if (folder / name).is_file()}
    if (record := folder / REPORT_RECORD).exists():
        with wrap_parse_errors(record, "the record of a report", "remove it"):
            digests = read_stored("report", record)["files"]
            own = {name for name in present if hash_file(folder / name) in digests.get(name, ())}
    else:
        own = {*list_unrecorded_report_files(folder, present)}
    if CURVES in present and (folder / ORIGIN).exists():
        with suppress(FileRefused):
            verify_checksum(folder / CURVES)
            own.add(CURVES)
    return own


def _write_record(folder: Path, paths: list[Path], content: str = "") -> None:
    digests = dict[str, list[str]]()
    for path in sorted(paths):
        digests.setdefault(path.name, []).append(hash_file(path))
    text = json.dumps({"format": FORMAT, "files": digests, "content": content}, indent=1)
    write_atomically(folder / REPORT_RECORD, f"{text}\n")
