"""Duties of CONTRIBUTING.md whose neglect would give wrong results without any error."""

import ast
from pathlib import Path

import pytest

from fedlocal.cli.stacked_sweep import MAY_DIFFER, SAME
from fedlocal.config.known_keys import top_level

DATA = Path(__file__).parents[1] / "fedlocal/data"
# It wraps the arrays of a user's loader, whose origin the privacy accounting treats as unknown.
USERS_LOADER = "loaders/custom.py"


def test_every_top_level_key_is_classified_for_stacked_sweeps():
    keys, groups = top_level()
    assert sorted([*SAME, *MAY_DIFFER]) == sorted({*keys, *groups})


def list_constructions(sources):
    """Yield the file of each call that creates a dataset, and the fields that it omits."""
    nodes = [(file, node) for file, text in sources.items() for node in ast.walk(ast.parse(text))]
    bases = {
        node.name: set(map(ast.unparse, node.bases))
        for _, node in nodes
        if isinstance(node, ast.ClassDef)
    }
    classes = {"Dataset"}
    while subclasses := {name for name in bases if bases[name] & classes} - classes:
        classes |= subclasses
    of_hugging_face = {
        (file, alias.asname or alias.name)
        for file, node in nodes
        if isinstance(node, ast.ImportFrom) and node.module == "datasets"
        for alias in node.names
    }
    for file, node in nodes:
        name = ast.unparse(node.func) if isinstance(node, ast.Call) else None
        if name in classes and (file, name) not in of_hugging_face:
            yield file, {"learnt", "set_aside"} - {keyword.arg for keyword in node.keywords}


def test_every_builtin_loader_states_what_it_sets_aside_and_learns():
    sources = {path.relative_to(DATA).as_posix(): path.read_text() for path in DATA.rglob("*.py")}
    del sources[USERS_LOADER]
    silent = sorted(file for file, omitted in list_constructions(sources) if omitted)
    # Each of these copies all fields of another dataset.
    assert silent == ["dataset.py", "loaders/vision/scaling.py", "tables/unprepared.py"]


@pytest.mark.parametrize(
    ("source", "omitted"),
    [
        ("Dataset(*parts, learnt=(), set_aside=())", set()),
        ("Dataset(*parts, learnt=())", {"set_aside"}),
        ("class A(B): ...\nclass B(Dataset): ...\nA(*parts, set_aside=())", {"learnt"}),
    ],
)
def test_an_omitted_field_is_found(source, omitted):
    assert [*list_constructions({"new.py": source})] == [("new.py", omitted)]
