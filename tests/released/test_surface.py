"""What the user docs of the latest release show still works, unless the changelog names it."""

import inspect
import json
from enum import EnumType
from pathlib import Path
from typing import get_origin

import pytest

from fedlocal.migrations.names import translate_tuple_name
from fedlocal.slots import Component
from tests.released import surface
from tests.support.paths import ROOT

pytestmark = pytest.mark.extended

(RELEASED,) = (
    json.loads(path.read_text()) for path in Path(__file__).parent.glob("*/surface.json")
)
# A part of each thing that no longer works, and the words by which the changelog names it.
REMOVED = dict[str, str]()
# Checkpoints hold the states and messages of all components.
COMPONENT_PACKAGES = ("strategies.", "fedlocal.slots.")
# The other tuples in checkpoints and the files of a run, by their paths in the latest release.
STORED = (
    "fedlocal.flower.protocol.transport.Machine",
    "fedlocal.flower.server.round_requests.RemoteClients",
    "fedlocal.methods.packing.Packed",
    "fedlocal.methods.simulation.MethodState",
    "fedlocal.objective.gradients.LocalParts",
    "fedlocal.objective.layout.Layout",
    "fedlocal.objective.scoring.decision.AccuracyCounts",
    "fedlocal.rounds.asynchronous.InFlight",
    "fedlocal.rounds.attacks.poisoning.MimicState",
    "fedlocal.rounds.cohorts.client_table.Block",
    "fedlocal.rounds.evaluations.scoring.ClientScore",
    "fedlocal.rounds.extensions.regions.Traffic",
    "fedlocal.rounds.ledger.RegionRecord",
    "fedlocal.rounds.ledger.RoundRecord",
    "fedlocal.rounds.privacy.example.SiteNoise",
    "fedlocal.rounds.privacy.randomness.Restart",
    "fedlocal.rounds.privacy_accounting.PrivacyCost",
    "fedlocal.rounds.progress.BestRound",
    "fedlocal.rounds.progress.Progress",
    "fedlocal.rounds.run_state.ClientState",
    "fedlocal.rounds.run_state.CompanionState",
    "fedlocal.rounds.run_state.PersonalState",
    "fedlocal.rounds.run_state.RunState",
    "fedlocal.rounds.run_state.ServerState",
    "fedlocal.rounds.run_state.Upload",
    "fedlocal.rounds.server.LateUpdates",
    "fedlocal.rounds.server.ReceivedUpdates",
    "fedlocal.runs.checkpoints.fingerprint.Identity",
    "fedlocal.runs.results.predictions_file.Predictions",
    "fedlocal.runs.results.tensor_files.Guarantee",
    "fedlocal.vectors.lora.Adapter",
)


@pytest.mark.filterwarnings("ignore")
def test_what_the_user_docs_of_the_release_show_still_works():
    broken = [*list_broken_names(), *list_missing_keys(), *list_missing_flags_and_columns()]
    for command in RELEASED["manual"]["commands"]:
        if error := surface.find_error(command):
            broken.append(f"fedlocal {command}: {error}")
    assert [line for line in broken if not any(part in line for part in REMOVED)] == []
    unreleased = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8").split("\n## ")[1]
    assert [words for words in REMOVED.values() if words not in unreleased] == []
    assert len(RELEASED["manual"]["commands"]) > 100


def list_broken_names():
    for name in RELEASED["manual"]["names"]:
        if surface.find(name) is None:
            yield name
    for name, was in RELEASED["names"].items():
        now = surface.find(name)
        if now is None:
            yield name
        # The signature of a type alias or an enum belongs to NumPy or Python.
        if now is None or not was or get_origin(now):
            continue
        if not isinstance(now, EnumType):
            yield from list_lost_parameters(name, was["parameters"], now)
        for member, parameters in was.get("members", {}).items():
            if not any(member in {**vars(c), **inspect.get_annotations(c)} for c in now.__mro__):
                yield f"{name}.{member}"
            else:
                # A run calls the methods of components by position.
                function, by_name = getattr(now, member, None), not issubclass(now, Component)
                yield from list_lost_parameters(f"{name}.{member}", parameters, function, by_name)


def list_lost_parameters(name, was, function, by_name=True):
    """Yield the parameters that a function no longer takes, by name or at their place."""
    now = surface.parameters(function) or []
    follows_removed = False
    for place, key in enumerate(was or []):
        if key[0] == "*" or follows_removed:
            is_taken = key.lstrip("*") in [one.lstrip("*") for one in now]
        else:
            is_taken = place < len(now) and (not by_name or now[place] == key)
        if not is_taken:
            follows_removed = True
            yield f"{name}({key}=)"


def list_missing_keys():
    today = surface.conf_of(ROOT)
    for name, keys in RELEASED["conf"].items():
        if name not in today:
            yield name
        else:
            yield from (f"{name}: {key}" for key in {*keys} - {*today[name], *today["config"]})


def list_missing_flags_and_columns():
    for part, today in (("flags", surface.flags_of(ROOT)), ("files", surface.files_of(ROOT))):
        for name, was in RELEASED[part].items():
            yield from (f"{name}: {one}" for one in was if one not in today.get(name, ()))


def test_stored_tuples_keep_their_names_and_the_places_of_their_fields():
    """Otherwise the change needs a step in `fedlocal/migrations/`. New fields come last."""
    today = {
        "fedlocal:" + name.split(".")[-1] if name.startswith("fedlocal.") else split(name): fields
        for name, fields in surface.tuples_of(ROOT).items()
    }
    assert {*STORED} <= RELEASED["tuples"].keys()
    for name, fields in RELEASED["tuples"].items():
        if name in STORED or name.startswith(COMPONENT_PACKAGES):
            assert today[translate_tuple_name(split(name))][: len(fields)] == fields, name


def split(name):
    """Return a dotted name as "module:Class"."""
    return ":".join(name.rsplit(".", 1))
