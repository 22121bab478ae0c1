"""Everything that a released state offered is there today.

If something of it has another name, a line in `fedlocal/_compat/renames.py` brings it back.
"""

import inspect
import json
import warnings
from enum import EnumType
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import get_origin

import pytest

from fedlocal._compat.import_hooks import find_current_name
from fedlocal._compat.renames import ARGUMENTS, MEMBERS
from fedlocal.slots import Component
from tests.released import surface
from tests.released.frozen_tuples import STORED, select_frozen
from tests.support.released import find_stored

ROOT = Path(__file__).parents[2]
STATES = sorted(path.parent.name for path in Path(__file__).parent.glob("*/surface.json"))

# What is checked elsewhere, or only the package itself could use.
EXCEPT = {
    "data.Dataset(elsewhere=)",  # set by the loader of data on other machines
    "data.Dataset.elsewhere",
    "fedlocal.Deadline.limit",  # asked by the run
    "deadline.Deadline.limit",
    "fedlocal.Evaluate.due",
    "evaluate.Evaluate.due",
    "goal.Goal.check",
    "diagnostics.diagnose(pile=)",  # take the state of a run
    "ledger.downlink_layouts",
    "ledger.downlink_nbytes",
    "ledger.uplink_layout",
    "ledger.uplink_nbytes",
    "data.read_table(reading=)",  # stands for any names
    "models.logistic(l2=)",  # their places are told apart by type: programs/ridge.py
    "models.logistic(bias=)",
    "runtime.Plan(everything=)",  # what the run hands to a runtime
    "runtime.Plan.everything",
    "runtime.Runner.run(inbox=)",
    "runtime.Runner.gradients(examples=)",
}


@cache
def released(state):
    return json.loads((Path(__file__).parent / state / "surface.json").read_text())


@cache
def read_today(read_part):
    """Return a part of today's surface, which is the same for every state."""
    return read_part(ROOT)


@pytest.fixture(autouse=True)
def _former_names_warn():
    with warnings.catch_warnings(action="ignore"):
        yield


@pytest.mark.extended
@pytest.mark.parametrize("state", STATES)
def test_names(state):
    lacking = [line for name, was in released(state)["names"].items() for line in lacks(name, was)]
    lacking = [line for line in lacking if not line.endswith(tuple(EXCEPT))]
    assert not lacking, "\n".join(lacking)


def lacks(name, was):
    """What is missing of a documented name."""
    now = surface.find(name)
    if now is None:
        yield name
    # The signature of a type alias or an enum belongs to NumPy or Python, and changes with them.
    if now is None or not was or get_origin(now):
        return
    home = f"{now.__module__}.{now.__qualname__}"
    members = MEMBERS.get(home, {})
    if not isinstance(now, EnumType):
        yield from lost(name, was["parameters"], now, members)
    for member, parameters in was.get("members", {}).items():
        if not has_member(now, member):
            yield f"{name}.{member}"
        elif parameters is not None and member not in members:
            # A run calls the methods of components by position.
            former = None if issubclass(now, Component) else ARGUMENTS.get(f"{home}.{member}", {})
            yield from lost(f"{name}.{member}", parameters, getattr(now, member), former)


def has_member(kind, name):
    return any(name in {**vars(base), **inspect.get_annotations(base)} for base in kind.__mro__)


def lost(name, was, function, former):
    """The parameters that a function does not take any more, by name or at their place.

    `former` has the names that it takes besides; None if only the places count.
    """
    now = surface.parameters(function) or []
    for place, key in enumerate(was or []):
        if key[0] == "*":
            found = key in now or key[1:] in now
        else:
            found = place < len(now) and (former is None or now[place] == former.get(key, key))
        if not found:
            yield f"{name}({key}=)"


@pytest.mark.extended
@pytest.mark.parametrize("state", [state for state in STATES if "tuples" in released(state)])
def test_released_tuples_gain_no_fields(state):
    offered = {name for each in STATES for name in released(each)["names"]}
    frozen = select_frozen(released(state)["tuples"], offered)
    gained = [*gained_fields(frozen, read_today(surface.tuples_of))]
    assert not gained, f"released tuples gain no fields; use a new type for {', '.join(gained)}"


@pytest.mark.parametrize("state", [state for state in STATES if "tuples" in released(state)])
def test_stored_tuples_are_found_by_their_released_names(state):
    stored = select_frozen(released(state)["tuples"], offered_names=())
    assert [name for name in stored if surface.find(name) is None] == []


@pytest.mark.extended
def test_only_offered_and_stored_tuples_are_frozen():
    assert {*STORED} <= read_today(surface.tuples_of).keys()
    frozen = select_frozen(released("f736fdd")["tuples"], ["fedlocal.RoundPlan"])
    names = {name.rpartition(".")[2] for name in frozen}
    assert {"RoundPlan", "RunState", "FeedbackState", "DriftState"} <= names
    assert "LocalState" not in names


def gained_fields(then, now):
    """Yield the fields that released tuples have today and did not have in the release.

    A tuple is followed through `renames.py`, or else to a new module by its class name. An
    undocumented tuple may be removed; `test_names` checks that the documented ones still exist.
    """
    for name, fields in then.items():
        present, ending = find_current_name(name) or name, f".{name.rpartition('.')[2]}"
        moved = [other for other in now if other.endswith(ending) and other not in then]
        for home in [present] if present in now else moved:
            known = {MEMBERS.get(home, {}).get(field, field) for field in fields}
            yield from (f"{home}.{field}" for field in now[home] if field not in known)


@pytest.mark.parametrize(
    ("module", "fields", "gained"),
    [
        ("old", "x: int", []),
        ("old", "x: int; y: int = 0", ["fedlocal.old.Pair.y"]),
        ("moved", "x: int; y: int = 0", ["fedlocal.moved.Pair.y"]),
    ],
)
def test_a_gained_field_is_found(tmp_path, module, fields, gained):
    (tmp_path / "fedlocal").mkdir()
    (tmp_path / f"fedlocal/{module}.py").write_text(f"class Pair(NamedTuple): {fields}")
    assert [*gained_fields({"fedlocal.old.Pair": ["x"]}, surface.tuples_of(tmp_path))] == gained


@pytest.mark.extended
@pytest.mark.parametrize("state", STATES)
def test_configuration(state):
    now, lacking = read_today(surface.conf_of), []
    for name, keys in released(state)["conf"].items():
        if name not in now:
            lacking.append(name)
            continue
        lacking += [f"{name}: {key}" for key in keys if key not in {**now[name], **now["config"]}]
        targets = {target for target in keys.values() if target not in (None, "???")}
        lacking += [f"{name}: {target}" for target in targets if surface.find(target) is None]
    assert not lacking, "\n".join(lacking)


@pytest.mark.extended
@pytest.mark.parametrize("state", STATES)
def test_commands_and_files(state):
    for part, now in (
        ("flags", read_today(surface.flags_of)),
        ("files", read_today(surface.files_of)),
    ):
        for name, was in released(state)[part].items():
            assert [one for one in was if one not in now.get(name, ())] == [], name


def test_released_aliases_of_module_paths_stay():
    # A run's origin lists the source files of its release. Up to 0.9, each move got an alias.
    earlier, later = (
        json.loads(find_stored(f"{release}/folders/finished/origin.json").read_text())["code"]
        for release in ("409c62e", "20b5654")
    )
    moved = [file for file in earlier if file not in later]
    assert "fedlocal/cli/run.py" in moved
    for file in moved:
        name = file.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        assert Path(import_module(name).__spec__.origin).is_file(), name
