"""Create the `RunRecord` of a prepared run, and the digest of its settings."""

from collections.abc import Collection
from hashlib import sha256
from typing import Any
from weakref import WeakKeyDictionary

from fedlocal.methods.method import Method
from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.rounds.extensions.diagnostics import Diagnostics
from fedlocal.runs.record.code import digest_user_code
from fedlocal.runs.record.data import digest_run_data
from fedlocal.runs.record.layers import NetworkDescription
from fedlocal.runs.record.names import get_full_name, get_module_name
from fedlocal.runs.record.record import (
    ATTRIBUTE_PREFIX,
    INITIAL_MODEL,
    RunRecord,
    digest_text,
)
from fedlocal.runs.record.settings import collect_initial_model_parts, get_settings_fixed_on_resume
from fedlocal.runs.record.values import SettingsFlattener
from fedlocal.slots.component import Component
from fedlocal.utils.source_code import get_version_with_source_hash
from fedlocal.utils.user_code import get_top_level_package

_model_digests = WeakKeyDictionary[AnySimulation, str]()


def create_run_record(
    sim: AnySimulation,
    model_description: NetworkDescription,
    import_paths: Collection[str] = (),
    strategy_import_path: str = "",
    include_costly_digests: bool = True,
) -> RunRecord:
    """Return the record of a run's settings, data, layers and code, before its first round.

    Args:
        sim: The run.
        model_description: Description of the model as the user passed it.
        import_paths: The dotted import paths that the run's configuration names.
        strategy_import_path: The path among `import_paths` that creates the strategy.
        include_costly_digests: Whether to include the expensive digests of weights, arrays and
            examples.
    """
    # The code must not depend on `reads_all`, since reports compare both kinds of record.
    reader = SettingsFlattener(reads_all=False)
    settings = reader.read(get_settings_fixed_on_resume(sim))
    if include_costly_digests:
        settings = SettingsFlattener().read(get_settings_fixed_on_resume(sim)) | {
            INITIAL_MODEL: _digest_initial_model(sim)
        }
    packages = _list_algorithm_packages(reader.definitions) | {
        get_top_level_package(strategy_import_path)
    }
    code = digest_user_code(
        [*reader.definitions, *model_description.definitions], import_paths, packages
    )
    code |= {
        f"{ATTRIBUTE_PREFIX} {name}": digest_text(text)
        for name, text in model_description.private_attributes.items()
    }
    return RunRecord(
        version=get_version_with_source_hash(),
        is_private=sim.account is not None,
        settings=settings,
        data=digest_run_data(sim) if include_costly_digests else "",
        layers=model_description.layers,
        libraries=model_description.read_library_versions(),
        code=code,
    )


def digest_settings_and_model(sim: AnySimulation, model_digest: str = "") -> str:
    """Return one digest of a run's settings and its initial model, or else `model_digest`."""
    model_digest = model_digest or _digest_initial_model(sim)
    settings = get_settings_fixed_on_resume(sim) | {INITIAL_MODEL: model_digest}
    if not isinstance(sim, MethodSimulation):
        settings["extensions"] = [one for one in sim.extensions if not isinstance(one, Diagnostics)]
    # Equal chunks may have different caps, so the digest of the data does not cover the cap.
    settings["replication"] = sim.clients.replication
    return digest_values(settings)


def digest_values(values: dict[str, Any]) -> str:
    """Return one SHA-256 digest of named, possibly nested settings.

    Classes enter with their full dotted paths, so renaming an internal class may change the digest.
    """
    entries = SettingsFlattener(get_full_name).read(values)
    return sha256(ascii(sorted(entries.items())).encode()).hexdigest()


def _digest_initial_model(sim: AnySimulation) -> str:
    """Return the digest of the initial model's tensors, cached for each simulation."""
    if sim not in _model_digests:
        _model_digests[sim] = digest_text(
            repr(SettingsFlattener().read(collect_initial_model_parts(sim)))
        )
    return _model_digests[sim]


def _list_algorithm_packages(definitions: list[Any]) -> set[str]:
    """Return the top-level packages that define the run's federated algorithm.

    These are the packages of all subclasses of `Method` or `Component` among `definitions` and
    their base classes.
    """
    bases = {base for cls in definitions if isinstance(cls, type) for base in cls.__mro__}
    return {
        get_top_level_package(get_module_name(base))
        for base in bases
        if issubclass(base, Method | Component)
    }
