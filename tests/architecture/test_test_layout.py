"""The folders of tests mirror the packages, and tests share code only through helpers."""

import re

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
