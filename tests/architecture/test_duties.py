"""Steps of docs/contributing/checklists.md whose neglect would silently give wrong results."""

import ast

import pytest

from fedlocal.settings.known_keys import Role, list_keys, read_top_level_names
from tests.support.paths import ROOT

MUST_MATCH = list_keys(Role.STACKED)
DATA = ROOT / "fedlocal/data"
# It wraps the arrays of a user's loader, whose origin the privacy accounting treats as unknown.
USERS_LOADER = ("loaders/custom.py", "loaders/custom_contents.py")
# Each of these has one call that copies all fields of another dataset.
COPYING = [
    "dataset.py",
    "loaders/nodes/site_function.py",
    "tables/source.py",
]
# The top-level keys and groups in which the runs of a stacked batch may differ.
MAY_DIFFER = (
    # These give components or examples, which `SweepBatcher` compares itself.
    "strategy", "uplink", "downlink", "period", "rate", "outer_rate", "inner", "correction",
    "mixing", "sampling", "companion", "lr", "H", "attack", "partition", "redundancy", "seed",
    # `enable_cross_job_batching` and the stacked launcher compare these.
    "privacy", "deterministic",
    # Each run plans its own cohorts and mini-batches.
    "K", "steps", "rounds", "batch_size", "participation", "clock", "faults", "deadline",
    "stop_at_steps",
    "availability", "batch_order",
    # Local steps do not read these.
    "guard", "evaluate", "metrics", "diagnostics", "goal", "checkpoint", "spill", "tracking",
    "callbacks", "name", "baselines", "tune", "tune_seeds", "experiment", "accept",
)  # fmt: skip


def test_every_top_level_key_is_classified_for_stacked_sweeps():
    keys, groups = read_top_level_names()
    unclassified = {*keys, *groups} - {*MUST_MATCH, *MAY_DIFFER}
    assert not unclassified, f"give {unclassified} Role.STACKED, or add it to MAY_DIFFER"
    assert sorted([*MUST_MATCH, *MAY_DIFFER]) == sorted({*keys, *groups})


def get_last_name(node):
    return ast.unparse(node).rpartition(".")[2]


def list_constructions(sources):
    """Yield the file of each call that creates a dataset, and the fields that it omits."""
    nodes = [(file, node) for file, text in sources.items() for node in ast.walk(ast.parse(text))]
    bases = {
        node.name: set(map(get_last_name, node.bases))
        for _, node in nodes
        if isinstance(node, ast.ClassDef)
    }
    aliases = (node for _, node in nodes if isinstance(node, ast.alias) and node.asname)
    bases |= {alias.asname: {alias.name} for alias in aliases}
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
        name = get_last_name(node.func) if isinstance(node, ast.Call) else None
        if name in classes and (file, name) not in of_hugging_face:
            yield file, {"learnt", "set_aside"} - {keyword.arg for keyword in node.keywords}


@pytest.mark.extended
def test_every_builtin_loader_states_what_it_sets_aside_and_learns():
    sources = {path.relative_to(DATA).as_posix(): path.read_text() for path in DATA.rglob("*.py")}
    for file in USERS_LOADER:
        del sources[file]
    incomplete = [(file, omitted) for file, omitted in list_constructions(sources) if omitted]
    for file, omitted in incomplete:
        assert file in COPYING, f"{file} must give {omitted}; see docs/contributing/checklists.md"
    assert len(incomplete) == len(COPYING)


@pytest.mark.parametrize(
    ("source", "omitted"),
    [
        ("Dataset(*parts, learnt=(), set_aside=())", set()),
        ("Dataset(*parts, learnt=())", {"set_aside"}),
        ("data.Dataset(*parts)", {"learnt", "set_aside"}),
        ("from fedlocal.data import Dataset as D\nD(*parts)", {"learnt", "set_aside"}),
        ("class A(B): ...\nclass B(Dataset): ...\nA(*parts, set_aside=())", {"learnt"}),
    ],
)
def test_an_omitted_field_is_found(source, omitted):
    assert [*list_constructions({"new.py": source})] == [("new.py", omitted)]
