"""Create the record of a prepared run, and the digests that stand for it in short."""

from collections.abc import Collection
from hashlib import sha256
from typing import Any
from weakref import WeakKeyDictionary

from fedlocal.methods.method import Method
from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.rounds.extensions.diagnostics import Diagnostics
from fedlocal.runs.record.code import digest_code
from fedlocal.runs.record.data import digest_run_data
from fedlocal.runs.record.layers import Network
from fedlocal.runs.record.names import get_full_name, get_module_name
from fedlocal.runs.record.record import INITIAL_MODEL, VARIABLE, RunRecord, digest_text
from fedlocal.runs.record.settings import list_model_state, list_settings
from fedlocal.runs.record.values import ValueReader
from fedlocal.slots.component import Component
from fedlocal.utils.source_code import identify_code
from fedlocal.utils.user_code import get_package

_model_digests = WeakKeyDictionary[AnySimulation, str]()


def create_record(
    sim: AnySimulation,
    network: Network,
    targets: Collection[str] = (),
    strategy: str = "",
    reads_all: bool = True,
) -> RunRecord:
    """Return the record of a run before its first round.

    Args:
        sim: The run.
        network: Its model as the user gave it.
        targets: The dotted paths that its configuration names.
        strategy: The one among them that creates the method.
        reads_all: False omits all that needs a pass over weights or examples.
    """
    # The code must not depend on `reads_all`, since reports compare both kinds of record.
    finder = ValueReader(reads_all=False)
    settings = finder.read(list_settings(sim))
    if reads_all:
        settings = ValueReader().read(list_settings(sim)) | {INITIAL_MODEL: _digest_model(sim)}
    packages = _list_method_packages(finder.definitions) | {get_package(strategy)}
    code = digest_code([*finder.definitions, *network.definitions], targets, packages)
    code |= {f"{VARIABLE} {name}": digest_text(text) for name, text in network.private.items()}
    return RunRecord(
        version=identify_code(),
        is_private=sim.account is not None,
        settings=settings,
        data=digest_run_data(sim) if reads_all else "",
        layers=network.layers,
        libraries=network.read_versions(),
        code=code,
    )


def digest_settings(sim: AnySimulation) -> str:
    """Return one digest of the record's settings; see `digest_values`."""
    settings = list_settings(sim) | {INITIAL_MODEL: _digest_model(sim)}
    if not isinstance(sim, MethodSimulation):
        settings["extensions"] = [one for one in sim.extensions if not isinstance(one, Diagnostics)]
    return digest_values(settings)


def digest_values(values: dict[str, Any]) -> str:
    """Return a digest that also tells internal classes apart, and may change with their names."""
    entries = ValueReader(get_full_name).read(values)
    return sha256(ascii(sorted(entries.items())).encode()).hexdigest()


def _digest_model(sim: AnySimulation) -> str:
    if sim not in _model_digests:
        _model_digests[sim] = digest_text(repr(ValueReader().read(list_model_state(sim))))
    return _model_digests[sim]


def _list_method_packages(definitions: list[Any]) -> set[str]:
    bases = {base for kind in definitions if isinstance(kind, type) for base in kind.__mro__}
    return {
        get_package(get_module_name(base)) for base in bases if issubclass(base, Method | Component)
    }
