"""Fixtures that remove waits and pictures from the tests of this folder."""

import pickle
from pathlib import Path

import pytest

from fedlocal.data.loaders.nodes import local_tables
from fedlocal.data.tables.files.frames import Sheet
from fedlocal.flower.node import build, data, handlers, models
from fedlocal.flower.server import run_start, server_run
from fedlocal.jobs import run_files
from fedlocal.settings.compose import compose
from tests.support.flower.fixtures import (
    lab,  # noqa: F401
    pauses_cost_nothing,  # noqa: F401
)
from tests.support.flower.lab import FIRST_TABLES

PARSED = dict[tuple[bytes, str, str], Sheet]()


@pytest.fixture(autouse=True)
def nothing_is_drawn(monkeypatch):
    """A run's curves take half a second, and nobody looks at them here."""
    monkeypatch.setattr(
        run_files, "draw_training_curves", lambda groups, path, *_: path.write_bytes(b"")
    )


@pytest.fixture(autouse=True)
def cache_is_temporary(monkeypatch, tmp_path_factory):
    """A site without a state folder records its held-out rows in the user's cache."""
    folder = tmp_path_factory.getbasetemp() / "cache"
    monkeypatch.setattr(data, "find_cache_folder", lambda: folder)


@pytest.fixture
def machines_compose_once(monkeypatch):
    """Compose each line once in a run, and give every machine of this process a copy.

    Each site composes it for the handshake, and again when it writes the final model.
    """
    kept = dict[str, bytes]()

    def copy_composed(line):
        if line not in kept:
            kept[line] = pickle.dumps(compose(line))
        return pickle.loads(kept[line])

    def compose_anew(line):
        kept.clear()
        return copy_composed(line)

    monkeypatch.setattr(server_run, "compose", compose_anew)
    for module in (build, models, run_start):
        monkeypatch.setattr(module, "compose", copy_composed)


@pytest.fixture
def tables_are_parsed_once(monkeypatch):
    """Give sites a copy of a lab's first table as it was parsed; all other files are read anew."""
    read = local_tables.read_table_file

    def read_or_copy(path, **options):
        path = Path(path)
        if not path.is_file() or (content := path.read_bytes()) not in FIRST_TABLES:
            return read(path, **options)
        if (key := (content, path.name, repr(options))) not in PARSED:
            PARSED[key] = read(path, **options)
        return PARSED[key]._replace(
            path=path,
            frame=PARSED[key].frame.copy(),
            find_line=lambda row: read(path, **options).find_line(row),
        )

    monkeypatch.setattr(local_tables, "read_table_file", read_or_copy)


@pytest.fixture(autouse=True)
def sites_keep_their_nodes(monkeypatch, machines_compose_once, tables_are_parsed_once):
    """Keep a site that starts a run from discarding the nodes that other sites have just built.

    In a deployment each site has a cache of its own. Here they share one, which a site needs to
    clear only if it may hold a node with that site's data.
    """
    forget, node_of = build.clear_node_caches, handlers.get_or_build_node
    cached, current = set[str](), [""]

    def forget_if_cached() -> None:
        if current[0] in cached:
            forget()
            cached.clear()

    def note_data(request, limits):
        current[0] = request.data
        try:
            return node_of(request, limits)
        finally:
            cached.add(request.data)

    forget()
    monkeypatch.setattr(build, "clear_node_caches", forget_if_cached)
    monkeypatch.setattr(handlers, "get_or_build_node", note_data)
