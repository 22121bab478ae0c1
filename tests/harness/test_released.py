"""The archives of stored runs are reproducible, and their unpacked files are current."""

import tarfile

import pytest

from tests.support import released
from tests.support.released import ARCHIVE, find_stored, list_stored, replace_stored, unpack


@pytest.fixture
def archive(tmp_path, monkeypatch):
    """The path of the archive of the only release, which is named abc."""
    monkeypatch.setattr(released, "RELEASED", tmp_path / "released")
    monkeypatch.setattr(released, "UNPACKED", tmp_path / "unpacked")
    (tmp_path / "released").mkdir()
    yield tmp_path / "released/abc" / ARCHIVE
    released._unpack_once.cache_clear()


def store(name, *files):
    with replace_stored(name) as folder:
        for file in files:
            (folder / file).write_bytes(f"{file}\r\n".encode())


def test_a_folder_is_replaced_and_the_others_stay(archive):
    store("abc/runs", "old")
    store("abc/runs_2", "kept")
    assert list_stored("*/*") == ["abc/runs/old", "abc/runs_2/kept"]
    store("abc/runs", "new")
    assert list_stored("*/*") == ["abc/runs/new", "abc/runs_2/kept"]
    assert find_stored("abc/runs/new").read_bytes() == b"new\r\n"


def test_an_archive_depends_only_on_names_and_bytes(archive):
    store("abc/b", "2", "1")
    store("abc/a", "3")
    with tarfile.open(archive) as tar:
        assert tar.getnames() == ["a/3", "b/1", "b/2"]
        assert {(one.mtime, one.uid, one.uname) for one in tar} == {(0, 0, "")}


def test_a_failed_script_leaves_the_archive(archive):
    store("abc/runs", "old")
    before = archive.read_bytes()
    with pytest.raises(RuntimeError), replace_stored("abc/runs"):
        raise RuntimeError
    assert archive.read_bytes() == before


def test_a_process_accepts_the_folder_of_a_faster_one(archive, monkeypatch):
    store("abc/runs", "file")
    write = released._write_folder

    def write_after_another_process(folder, files):
        monkeypatch.setattr(released, "_write_folder", write)
        unpack(archive)
        write(folder, files)

    monkeypatch.setattr(released, "_write_folder", write_after_another_process)
    folder = unpack(archive)
    assert (folder / "runs/file").read_bytes() == b"file\r\n"
    assert [*released.UNPACKED.iterdir()] == [folder]
