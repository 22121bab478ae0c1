"""The declared public API: it imports, it is documented, and the manual uses no other."""

import inspect
import json
import re
import runpy
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

import fedlocal
from fedlocal.utils.user_code import read_signature
from tests.released import surface
from tests.support.strategies_in_conf import NAMES, OF_FEDOPT, SETTINGS

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
API = runpy.run_path(str(DOCS / "contributing/site/public_api.py"))
DECLARED, PUBLIC = API["declared"](), API["public_names"]()
# Modules that a Flower app names in its pyproject.toml.
ENTRY_POINTS = ("fedlocal.flower.server_app", "fedlocal.flower.client_app")
# The path of `strategies` in a project that has its own package of that name.
SHADOWED = ("fedlocal.strategies", "fedlocal.partitions", "fedlocal.conf")
OURS = "(?:fedlocal|strategies|partitions)"
FILE = re.compile(r"\.(py|md|bib|yaml|html|git)$")
MANUAL = [
    ROOT / "README.md",
    DOCS / "start/tutorial.ipynb",
    *sorted(ROOT.glob("examples/*.py")),
    *(page for page in sorted(DOCS.rglob("*.md")) if "design" not in page.parts),
]


def test_the_declared_names_exist():
    assert [name for name in PUBLIC if surface.find(name) is None] == []
    assert [name for name in PUBLIC if inspect.ismodule(surface.find(name))] == []
    assert sorted(fedlocal.HOMES) == sorted(fedlocal.__all__) == sorted(DECLARED["fedlocal"])
    assert sorted(DECLARED["strategies"]) == sorted([*NAMES, *OF_FEDOPT])
    assert {"Partition", "dirichlet"} <= {*DECLARED["partitions"]}


def test_every_slot_package_is_declared():
    slots = {
        f"fedlocal.slots.{path.parent.name}" for path in ROOT.glob("fedlocal/slots/*/__init__.py")
    }
    assert slots and slots <= DECLARED.keys()


def test_a_name_has_one_meaning_in_a_package_and_its_parents():
    for name in PUBLIC:
        *package, last = name.split(".")
        above = {".".join([*package[:end], last]) for end in range(1, len(package))} & {*PUBLIC}
        assert all(surface.find(other) is surface.find(name) for other in above), name


def test_names_that_clash_inside_fedlocal_are_exported_under_other_names():
    assert fedlocal.MSE.__module__ == "fedlocal.objective.criteria"
    assert fedlocal.MeanSquaredError.__module__ == "fedlocal.objective.metrics"
    assert fedlocal.read_step_times.__module__ == "fedlocal.rounds.clock.clock"
    assert fedlocal.read_availability.__module__.endswith(".availability_trace")


def test_the_next_release_stores_the_declared_names():
    assert surface.declared(ROOT) == [*DECLARED, *PUBLIC]


FIRST_IMPORTS = """
import importlib, os, sys
import fedlocal
assert "torch" not in sys.modules
import torch
for module in sys.argv[1:]:
    if not (child := os.fork()):
        importlib.import_module(module)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0, module
"""


@pytest.mark.integration
@pytest.mark.slow
def test_any_public_name_can_be_the_first_import():
    """An import cycle fails only for some first imports, so each gets a process of its own."""
    modules = {*DECLARED, *(f"fedlocal.{home}" for home in fedlocal.HOMES.values())}
    command = [sys.executable, "-c", FIRST_IMPORTS, *sorted(modules)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr


def internal_names(text):
    """Yield the line number and the path of every name of ours in a text that is not public."""
    allowed = {*DECLARED, *PUBLIC, *ENTRY_POINTS, *SHADOWED}
    # An example may define a strategy of its own, or a dict that is named `strategies`.
    for name in re.findall(r"(?m)^def (\w+)\(", text):
        allowed |= {f"strategies.{name}", f"strategies.{name}.{name}"}
    allowed |= {f"strategies.{method}" for method in dir(dict)}
    found = [(one.start(), one[0]) for one in re.finditer(rf"(?<![\w./-]){OURS}(?:\.\w+)+", text)]
    for one in re.finditer(rf"\bfrom ({OURS}[\w.]*) import (\([^)]*\)|[\w, ]+)", text):
        names = (part.split()[0] for part in one[2].strip("()").split(",") if part.strip())
        found += [(one.start(), f"{one[1]}.{name}") for name in names]
    for start, name in found:
        owner, _, member = name.rpartition(".")
        is_member = owner in PUBLIC and hasattr(surface.find(owner), member)
        if name not in allowed and not is_member and not FILE.search(name):
            yield text.count("\n", 0, start) + 1, name


@pytest.mark.extended
@pytest.mark.parametrize("page", MANUAL, ids=lambda page: str(page.relative_to(ROOT)))
def test_the_manual_uses_only_public_names(page):
    text = page.read_text()
    if page.suffix == ".ipynb":
        text = "\n".join("".join(cell["source"]) for cell in json.loads(text)["cells"])
    assert [*internal_names(text)] == []


@pytest.mark.parametrize(
    ("text", "internal"),
    [
        ("from fedlocal import Clock, Tree as T; `fedlocal.slots.Correction.end`", []),
        ("see `fedlocal.rounds.privacy`", ["fedlocal.rounds.privacy"]),
        ("from fedlocal.slots import (\n    Rate,\n    hooks,\n)", ["fedlocal.slots.hooks"]),
        ("strategies.vrl_sgd.DriftState", ["strategies.vrl_sgd.DriftState"]),
    ],
)
def test_internal_names_are_found(text, internal):
    assert [name for _, name in internal_names(text)] == internal


def test_every_public_name_has_one_place_in_the_reference():
    pages = "\n".join(page.read_text() for page in (DOCS / "api").glob("*.md"))
    # The pages of strategies are generated, and the names of `fedlocal` are spread over topics.
    packages = DECLARED.keys() - {"fedlocal", "strategies"}
    names = (f"fedlocal.{name}" for name in DECLARED["fedlocal"])
    assert sorted(re.findall(r"(?m)^::: (\S+)$", pages)) == sorted([*packages, *names])


def test_every_strategy_is_in_exactly_one_family():
    listed = Counter(name for names in API["families"]().values() for name in names)
    assert listed == Counter([*NAMES, *OF_FEDOPT])


def test_the_reference_names_the_strategies_without_a_function():
    named = re.findall(r"`(\w+)`", (DOCS / "api/strategies.md").read_text())
    assert {*SETTINGS, "ri_sgd"} <= {*named}


def undocumented_arguments(function):
    """Return the parameters of a function that have no entry in its `Args:` section."""
    section = re.search(r"(?m)^Args:\n((?:    .*\n?)+)", inspect.getdoc(function) or "")
    entries = re.findall(r"(?m)^    \*{0,2}(\w+):\s+\S", section[1] if section else "")
    return [name for name in read_signature(function).parameters if name not in entries]


@pytest.mark.parametrize("package", DECLARED)
def test_every_argument_of_a_public_function_is_documented(package):
    found = {name: surface.find(f"{package}.{name}") for name in DECLARED[package]}
    functions = {name: one for name, one in found.items() if inspect.isroutine(one)}
    missing = {name: undocumented_arguments(one) for name, one in functions.items()}
    assert {name: arguments for name, arguments in missing.items() if arguments} == {}


def test_an_undocumented_argument_is_found():
    def function(lr, period, *parts):
        """Mention period outside the section.

        Args:
            lr: Learning rate. A continued line is no entry:
                period: see above.
            *parts: Components.
        """

    assert undocumented_arguments(function) == ["period"]
