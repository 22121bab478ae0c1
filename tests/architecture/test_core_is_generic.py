"""The round names no concrete component, and holds no code for users' name clashes."""

import ast
from importlib import import_module
from inspect import isabstract, isclass
from pathlib import Path

import pytest

import fedlocal
from fedlocal.slots import Component, Strategy
from strategies import local_sgd

pytestmark = pytest.mark.extended

PACKAGE = Path(fedlocal.__file__).parent
# What a slot holds by default, which the round may skip.
PLAIN = Strategy(local_sgd().inner, local_sgd().period)
DEFAULTS = {type(part) for slot, part in PLAIN.components() if slot not in ("inner", "period")}


def compared_names(path):
    """Yield the names that a file compares types with."""
    for node in ast.walk(ast.parse(path.read_text())):
        is_call = isinstance(node, ast.Call) and isinstance(node.func, ast.Name)
        if isinstance(node, ast.Compare | ast.MatchClass) or (
            is_call and node.func.id in ("isinstance", "issubclass", "find_period_of_type")
        ):
            yield from (each.id for each in ast.walk(node) if isinstance(each, ast.Name))


def test_the_round_tests_for_no_concrete_component():
    """Only privacy checks exact types, since no class may opt into a guarantee."""
    found = set()
    for path in (PACKAGE / "rounds").rglob("*.py"):
        if path.parent.name == "privacy":
            continue
        module = import_module(".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts))
        kinds = (getattr(module, name, None) for name in compared_names(path))
        components = (kind for kind in kinds if isclass(kind) and issubclass(kind, Component))
        found |= {(path.name, kind) for kind in components if is_concrete(kind)}
    assert not found


def is_concrete(kind):
    return not (isabstract(kind) or kind in DEFAULTS or Component in kind.__bases__)
