"""The public packages load on access, and type checkers find their names."""

import ast
import json
import runpy

import pytest

from tests.support.paths import ROOT

DECLARED = runpy.run_path(str(ROOT / "docs/contributing/site/public_api.py"))["declared"]()


@pytest.mark.extended
def test_public_subpackages_load_on_access(here, run_script):
    packages = [name if name.startswith("fedlocal") else f"fedlocal.{name}" for name in DECLARED]
    (script := here / "program.py").write_text("; ".join(["import fedlocal", *packages]))
    done = run_script(script=script)
    assert done.code == 0, done.err


def test_public_packages_are_marked_as_typed():
    assert all((ROOT / name / "py.typed").is_file() for name in DECLARED if "." not in name)


@pytest.mark.parametrize("package", ["strategies", "partitions"])
def test_type_stubs_list_the_released_names(package):
    stub = ast.parse((ROOT / package / "__init__.pyi").read_text())
    listed = {node.asname for node in ast.walk(stub) if isinstance(node, ast.alias)}
    surfaces = ROOT.glob("tests/released/*/surface.json")
    names = {name for file in surfaces for name in json.loads(file.read_text())["names"]}
    released = {name for name in DECLARED[package] if f"{package}.{name}" in names}
    assert released and released <= listed <= {*DECLARED[package]}
