"""Former import paths still work, and say where the module is now."""

import re
import subprocess
import sys
import warnings
from functools import partial
from importlib import import_module
from inspect import signature

import pytest
from hydra.utils import instantiate

import fedlocal
from fedlocal._compat.import_hooks import ISSUED_WARNINGS, PACKAGES, find_current_name
from fedlocal._compat.renames import ARGUMENTS, MEMBERS, MODULES, NAMES
from fedlocal.rounds.run_state import PersonalState
from tests.support.paths import ROOT
from tests.support.undocumented import OURS

OWN = "|".join(PACKAGES)


def said_by(action):
    """What an action returns, and the lines on former names that it says."""
    ISSUED_WARNINGS.clear()
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        found = action()
    return found, [str(one.message) for one in said]


@pytest.mark.extended
@pytest.mark.parametrize("former", MODULES)
def test_a_former_module_has_the_present_names(former):
    present = import_module(MODULES[former])
    names = [name for name in vars(present) if name[0] != "_" and f"{former}.{name}" not in NAMES]
    # Importing a former submodule binds its forwarding module to the former package.
    names = [name for name in names if f"{former}.{name}" not in sys.modules]
    # The same happens in a present package that a submodule has left.
    names = [name for name in names if f"{present.__name__}.{name}" not in MODULES]
    module, said = said_by(lambda: import_module(former))
    if former == "fedlocal.simulate":
        names = fedlocal.__all__
    assert said == []
    found, said = said_by(lambda: [getattr(module, name) for name in names])
    assert all(one is getattr(present, name) for one, name in zip(found, names, strict=True))
    assert said == ([f"{former} is now {MODULES[former]}; use that"] if names else [])


def test_all_names_of_a_former_module():
    space = {}
    _, said = said_by(lambda: exec("from fedlocal.rates import *", space))
    assert {"ConstantRate", "CosineRate", "WarmupRate"} <= space.keys() and said


@pytest.mark.extended
@pytest.mark.parametrize("former", NAMES)
def test_a_former_name_is_the_present_one(former):
    module, _, name = former.rpartition(".")
    present, _, last = NAMES[former].rpartition(".")
    # First, since other libraries may warn as they are imported.
    expected = getattr(import_module(present), last)
    found, said = said_by(lambda: getattr(import_module(module), name))
    assert found is expected
    assert said == [f"{former} is now {NAMES[former]}; use that"]


def test_former_members_and_arguments_exist():
    for name, members in MEMBERS.items():
        module, _, kind = name.rpartition(".")
        found = getattr(import_module(module), kind)
        for former, present in members.items():
            owner = found
            if "__setstate__" in vars(found) and present in found.__annotations__:
                owner = object.__new__(found)
                owner.__setstate__({former: "stored"})
                assert vars(owner) == {present: "stored"}
            member, said = said_by(partial(getattr, owner, former))
            assert member is not None and said == [f"{kind}.{former} is now {present}; use that"]
    for name, arguments in ARGUMENTS.items():
        module, kind, method = name.rsplit(".", 2)
        function = getattr(getattr(import_module(module), kind), method)
        assert {*arguments.values()} <= signature(function).parameters.keys()


def test_a_submodule_of_a_former_package_is_loaded_once():
    (former, present), _ = said_by(
        lambda: (
            import_module("fedlocal.compress.sparse"),
            import_module("fedlocal.slots.compress"),
        )
    )
    assert said_by(lambda: former.TopK) == (
        present.TopK,
        ["fedlocal.compress.sparse is now fedlocal.slots.compress.sparse; use that"],
    )


def test_no_former_path_hides_a_present_module():
    for former in MODULES:
        assert not [ROOT / f"{former.replace('.', '/')}{end}" for end in (".py", "/__init__.py")
                    if (ROOT / f"{former.replace('.', '/')}{end}").exists()]  # fmt: skip


@pytest.mark.extended
def test_the_function_stays_a_function(here, run_script):
    code = """
import warnings; warnings.simplefilter("ignore")
from fedlocal.simulate import Result, simulate
import fedlocal.simulate
assert simulate is fedlocal.simulate and Result is fedlocal.Result
from partitions.apportion import evenly
from strategies.scaffold import Own
"""
    (script := here / "program.py").write_text(code)
    done = run_script(script=script)
    assert done.code == 0, done.err


def test_a_target_in_a_users_yaml():
    from fedlocal.flower import FlowerEngine

    target = "fedlocal.runtime.flower_settings.FlowerEngine"
    made, said = said_by(lambda: instantiate({"_target_": target}))
    assert isinstance(made, FlowerEngine)
    assert said == ["fedlocal.runtime.flower_settings is now fedlocal.flower.runtime; use that"]


def test_other_names_are_as_unknown_as_before():
    for name in ("fedlocal.runtime.flower", "fedlocal.nod", "node"):
        with pytest.raises(ModuleNotFoundError, match=f"No module named '{name}'"):
            import_module(name)


@pytest.mark.extended
def test_the_package_itself_uses_no_former_path():
    used = set()
    for package in OURS:
        for path in (ROOT / package).rglob("*.*"):
            if path.suffix in (".py", ".yaml") and path.name != "renames.py":
                used.update(
                    re.findall(rf"(?:from|import|_target_:) ((?:{OWN})\.[\w.]+)", path.read_text())
                )
    # Names that are loaded at their first use.
    for package in ("fedlocal", "fedlocal.flower", "fedlocal.runtime", "fedlocal.slots"):
        homes = import_module(package).HOMES
        used.update(f"{package}.{home}" for home in homes.values())
    assert "fedlocal.objective.accuracy" in used and "fedlocal.flower.runtime" in used
    assert [name for name in used if find_current_name(name)] == []


@pytest.mark.extended
def test_a_moved_module_may_be_imported_before_torch():
    code = (
        "import fedlocal.cli.run_files as old, fedlocal.data, fedlocal.jobs.run_files as new;"
        "assert old.__file__ == new.__file__"
    )
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_a_tuple_replaces_a_field_by_its_former_name():
    state, said = said_by(lambda: PersonalState()._replace(personal=1))
    assert state.params == 1 and len(said) == 1
