"""The folders of tests mirror the packages, and tests share code only through helpers."""

import ast
import re
import runpy
from importlib import import_module

import pytest

from tests.architecture.sources import list_nodes
from tests.support.paths import ROOT

TESTS, PACKAGE = ROOT / "tests", ROOT / "fedlocal"
# Folders that mirror no package of fedlocal/.
SUITES = {
    "architecture", "chaos", "contracts", "differential", "docs", "golden", "gpu", "harness",
    "laws", "oracles", "partitions", "portability", "recipes", "released", "strategies", "usercode",
}  # fmt: skip
IMPORT = re.compile(r"^ *(?:from|import) tests\b[^(#\n]*(?:\([^)]*\))?", re.MULTILINE)


def test_every_package_has_a_folder_of_tests():
    for package in (path.parent.name for path in PACKAGE.glob("*/__init__.py")):
        assert any((TESTS / package).rglob("test_*.py")), f"add tests/{package}/"


def test_every_test_is_in_the_folder_of_a_package_or_a_suite():
    assert {path.name for path in TESTS.glob("*.py")} == {"conftest.py"}
    for folder in {path.parent.relative_to(TESTS) for path in TESTS.rglob("test_*.py")}:
        is_known = folder.parts[0] in SUITES or (PACKAGE / folder).is_dir()
        assert is_known, f"tests/{folder} is not in SUITES, and there is no fedlocal/{folder}"


def test_no_module_imports_a_test_module_or_a_conftest():
    found = [
        f"{path.relative_to(ROOT)}: {statement}"
        for path in TESTS.rglob("*.py")
        for statement in IMPORT.findall(path.read_text(encoding="utf-8"))
        # A program that a test starts may import that test's own module.
        if set(re.findall(r"\b(test_\w+|conftest)\b", statement)) - {path.stem}
    ]
    assert not found, "move the shared code to tests/support/"


@pytest.mark.extended
def test_tests_import_public_names_from_their_packages():
    declared = runpy.run_path(str(ROOT / "docs/contributing/site/public_api.py"))["declared"]()
    found = []
    # Some scripts in released/ also run under earlier releases.
    for path in set(TESTS.rglob("*.py")) - set(TESTS.glob("released/**/*.py")):
        for node in list_nodes(path):
            if not isinstance(node, ast.ImportFrom) or node.module in declared:
                continue
            if not str(node.module).startswith(("fedlocal.", "strategies.", "partitions.")):
                continue
            for name in (alias.name for alias in node.names):
                homes = [package for package, names in declared.items() if name in names]
                public = (getattr(import_module(package), name) for package in homes)
                if any(one is vars(import_module(node.module)).get(name) for one in public):
                    found.append(f"{path.relative_to(ROOT)}: import {name} from {homes[0]}")
    assert not found
