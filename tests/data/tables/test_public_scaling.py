"""A public preparation takes work in proportion to its columns."""

import json
from collections import Counter
from pathlib import Path

from fedlocal.data.tables import public
from fedlocal.data.tables.public import read_public_column_metadata


def operations(count: int, folder: Path, monkeypatch) -> int:
    """Return how often names are hashed, compared or matched for a file with `count` columns."""
    calls = Counter[str]()

    class Name(str):
        def __eq__(self, other: object) -> bool:
            calls["compared"] += 1
            return str.__eq__(self, other)

        def __hash__(self) -> int:
            calls["hashed"] += 1
            return str.__hash__(self)

    def loads(text, object_pairs_hook):
        def hook(pairs):
            return object_pairs_hook([(Name(key), value) for key, value in pairs])

        return json.JSONDecoder(object_pairs_hook=hook).decode(text)

    names = [Name(f"gene{index}") for index in range(count)]
    content = {"columns": {name: [0, 1] for name in names}, "target": {"y": ["no", "yes"]}}
    (folder / "public.json").write_text(json.dumps(content))
    with monkeypatch.context() as patch:
        patch.setattr(json, "loads", loads)
        patch.setattr(public, "fnmatchcase", lambda *_: calls.update(["matched"]))
        made = read_public_column_metadata(folder / "public.json").build_preparation(
            Path("a.csv"), names, names
        )
    assert len(made.columns) == count
    return calls.total()


def test_four_times_the_columns_take_four_times_the_operations(tmp_path, monkeypatch):
    assert operations(400, tmp_path, monkeypatch) <= 4 * operations(100, tmp_path, monkeypatch)
