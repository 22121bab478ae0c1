"""List what determines the results of a prepared run, and create its record and its digest."""

from collections.abc import Collection, Sequence
from dataclasses import fields
from hashlib import sha256
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.clients.clients import Clients
from fedlocal.data.clients.loaders import LoaderClients
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.methods.method import Method
from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.migrations.checkpoints import migrate_data_digest
from fedlocal.objective.network.upcasting import UpcastingForward
from fedlocal.rounds.evaluations.scoring import Examples
from fedlocal.rounds.extensions.attack import ByzantineAttack
from fedlocal.rounds.extensions.availability import AvailabilityFilter, Failures
from fedlocal.rounds.extensions.columns import Diagnostics
from fedlocal.rounds.extensions.deadline import DeadlineCutoff
from fedlocal.rounds.extensions.guard import GuardExtension
from fedlocal.rounds.extensions.order import list_custom_extensions
from fedlocal.rounds.extensions.server_training import ServerTraining
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.checkpoints.fingerprint import (
    Identity,
    compute_crc32,
    digest_array_contents,
    digest_data_and_partition,
)
from fedlocal.runs.record.code import digest_user_code, get_module_name
from fedlocal.runs.record.record import ATTRIBUTE_PREFIX, INITIAL_MODEL, RunRecord, digest_text
from fedlocal.runs.record.values import NetworkDescription, SettingsFlattener, get_full_name
from fedlocal.slots.component import Component
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.source_code import get_version_with_source_hash
from fedlocal.utils.user_code import get_top_level_package

_model_digests = WeakKeyDictionary[AnySimulation, str]()
_digests = WeakKeyDictionary[AnySimulation, str]()
_EXTENSIONS = {
    "faults": Failures,
    "deadline": DeadlineCutoff,
    "guard": GuardExtension,
    "availability": AvailabilityFilter,
}


def create_run_record(
    sim: AnySimulation,
    model_description: NetworkDescription,
    import_paths: Collection[str] = (),
    strategy_import_path: str = "",
    include_costly_digests: bool = True,
) -> RunRecord:
    """Return the record of a run's settings, data, layers and code, before its first round.

    `model_description` describes the model as the user passed it. `import_paths` are the dotted
    paths that the configuration names, of which `strategy_import_path` creates the strategy. The
    costly digests are those of weights, arrays and examples.
    """
    # The code must not depend on `reads_all`, since reports compare both kinds of record.
    reader = SettingsFlattener(reads_all=False)
    settings = reader.read(_get_settings_fixed_on_resume(sim))
    if include_costly_digests:
        settings = SettingsFlattener().read(_get_settings_fixed_on_resume(sim)) | {
            INITIAL_MODEL: _digest_initial_model(sim)
        }
    # The packages that define the algorithm are the user's, even if they are installed.
    bases = {base for cls in reader.definitions if isinstance(cls, type) for base in cls.__mro__}
    modules = [get_module_name(base) for base in bases if issubclass(base, Method | Component)]
    packages = {*map(get_top_level_package, [*modules, strategy_import_path])}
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
        evaluation_interval=sim.evaluate.interval,
    )


def compute_run_identity(sim: AnySimulation) -> Identity:
    """Return the digests of a run's settings and data."""
    return Identity(
        run=digest_settings_and_model(sim),
        data=digest_run_data(sim),
        threads=torch.get_num_threads(),
        version=get_version_with_source_hash(),
    )


def update_data_digest(saved: Identity, sim: AnySimulation) -> Identity:
    """Return a checkpoint's identity with its digest of the data in the present scheme."""
    data = migrate_data_digest(
        saved.data,
        saved.version,
        present=digest_run_data(sim),
        is_lazy_method=isinstance(sim, MethodSimulation) and bool(sim.origin.lazy),
        digest_all_windows=lambda: (
            "" if isinstance(sim, MethodSimulation) else _digest_strategy_data(sim, False)
        ),
    )
    return saved._replace(data=data)


def digest_settings_and_model(sim: AnySimulation, model_digest: str = "") -> str:
    """Return one digest of a run's settings and its initial model, or else `model_digest`."""
    model_digest = model_digest or _digest_initial_model(sim)
    settings = _get_settings_fixed_on_resume(sim) | {INITIAL_MODEL: model_digest}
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


def _get_settings_fixed_on_resume(sim: AnySimulation) -> dict[str, Any]:
    """Return the settings that a resumed run must keep, by name."""
    settings = get_local_training_settings(sim) | {
        "participation": sim.participation,
        "clock": sim.clock,
    }
    if isinstance(sim, MethodSimulation):
        return settings | {"faults": sim.faults, "guard.mode": sim.guard.mode}
    for name, kind in _EXTENSIONS.items():
        settings[name] = getattr(sim.find(kind), "options", None)
    settings["attack"] = getattr(sim.find(ByzantineAttack), "attack", None)
    return settings | {"extensions": list_custom_extensions(sim)}


def get_local_training_settings(sim: AnySimulation) -> dict[str, Any]:
    """Return the local training settings by name, on which server and clients must agree."""
    is_method = isinstance(sim, MethodSimulation)
    settings = _get_method_local_settings(sim) if is_method else _get_strategy_local_settings(sim)
    task = sim.data.task if is_method else sim.objective.task
    loss = sim.loss if is_method else sim.objective.loss
    return settings | {
        # Only the sites have the structured examples that determine the loss.
        "loss": None if sim.origin.is_structured else loss,
        "forward": task.forward if task else None,
        "K": len(sim.clients),
        "seed": sim.seed,
        "batch_order": sim.batch_order,
        "image_scaling": sim.clients.pixels,
    }


def _get_strategy_local_settings(sim: Simulation) -> dict[str, Any]:
    """Return the local training settings of a `Strategy`'s run, by name."""
    objective = sim.objective
    return {
        "strategy": sim.strategy,
        "dtype": sim.start.dtype,
        "batch_size": sim.batch_size,
        "augment": objective.augment,
        "model.buffers": sim.buffers,
        "model.personal_steps": sim.personal_steps,
        "model.l2": objective.l2,
        "precision": objective.precision,
        "clip_norm": objective.clip_norm,
        "accumulate": objective.accumulate,
        "privacy": objective.private,
    } | ({"privacy.seed": sim.privacy_key} if type(sim.privacy_key) is int else {})


def _get_method_local_settings(sim: MethodSimulation) -> dict[str, Any]:
    """Return the local training settings of a `fedlocal.Method`'s run, by name."""
    clients = sim.clients
    sizes = list[tuple[int, Any]]()
    # A site's loader has the run's batch size, and the server does not know of it.
    if isinstance(clients, LoaderClients) and clients.here is None:
        sizes = [
            (client, loader.batch_size) for client, loader in enumerate(clients.options) if loader
        ]
    protocol_names = [field.name for field in fields(sim.protocol) if field.compare]
    return {
        "strategy": sim.method,
        "dtype": sim.like.dtype,
        "batch_size": sim.data.batch_size,
        "augment": sim.data.augment,
        "accumulate": sim.data.task.micro_batches,
        "keeps_models": sim.keeps_models,
        "loader_batch_sizes": sizes,
        **{name: getattr(sim.protocol, name) for name in protocol_names},
    }


def collect_initial_model_parts(sim: AnySimulation) -> dict[str, Any]:
    """Return the initial model's trainable and frozen tensors and its structure, for hashing.

    The keys are readable labels, such as "the initial weights".
    """
    if isinstance(sim, MethodSimulation):
        model = sim.create_model(0) if sim.model is None else sim.model
        tensors = model.state_dict(keep_vars=True)
        state = {f"the tensor {name}": part for name, part in tensors.items()}
        frozen = [name for name, part in model.named_parameters() if not part.requires_grad]
        state["model.frozen"] = frozen
    else:
        model = sim.objective.model
        local_parts = zip(
            ("the personal parameters", "the buffers"), sim.initial_parts, strict=True
        )
        state = {
            "the initial weights": sim.start,
            **{f"the frozen tensor {name}": part for name, part in sim.objective.constants.items()},
            **{name: part for name, part in local_parts if isinstance(part, Tensor)},
            "the model's layers": [(part.names, part.shapes) for part in sim.objective.layout],
        }
    return state | {"model.frozen_dtype": bool(UpcastingForward.find_all(model))}


def digest_run_data(sim: AnySimulation) -> str:
    """Return the digest of a run's examples and their partition among the clients.

    The first call reads all examples, except token files and streamed inputs.
    """
    if sim not in _digests:
        if isinstance(sim, MethodSimulation):
            _digests[sim] = _digest_method_data(sim)
        else:
            _digests[sim] = _digest_strategy_data(sim, use_token_fingerprints=True)
    return _digests[sim]


def compute_data_checksum(sim: Simulation) -> int:
    """Return a checksum of the data of `digest_run_data`, which is quicker and is never stored."""
    return compute_crc32(_list_data_arrays(sim), sim.clients)


def _digest_strategy_data(sim: Simulation, use_token_fingerprints: bool) -> str:
    """Return the digest of all datasets and of the client partition of a `Strategy`'s run.

    With `use_token_fingerprints`, token files enter through their known fingerprints, instead of by
    hashing every training sequence in them.
    """
    digest = digest_data_and_partition(_list_data_arrays(sim), sim.clients, use_token_fingerprints)
    return digest + _digest_streamed_split(sim.clients, [len(x.y) for x in _list_server_sets(sim)])


def _list_server_sets(sim: Simulation) -> list[Examples]:
    """Return the server's examples for tests, validation and training, where it has them."""
    server = sim.find(ServerTraining)
    sets = [sim.test, sim.validation, None if server is None else server.root]
    return [examples for examples in sets if examples is not None]


def _list_data_arrays(sim: Simulation) -> list[Tensor | IntArray]:
    """Return the arrays of all datasets, beginning with the clients' inputs and targets."""
    clients = sim.clients
    # Examples on other machines are placeholders; only their number is known here.
    arrays: list[Tensor | IntArray] = [] if clients.here is not None else [clients.x, clients.y]
    arrays += [tensor for examples in _list_server_sets(sim) for tensor in examples]
    if sim.client_test is not None and clients.here is None:
        x, y, rows = sim.client_test
        arrays += [x, y, *rows]
    return arrays


def _digest_method_data(sim: MethodSimulation) -> str:
    """Return the digest of all datasets and of the client partition of a `Method`'s run."""
    sets = {name: dataset for name in ("test", "validation") if (dataset := getattr(sim, name))}
    sources = {name: dataset.source for name, dataset in sets.items()}
    rows = ()
    if sim.client_test is not None and sim.clients.here is None:
        role = "clients" if sim.client_test_source is sim.data.source else "client_test"
        sources[role] = sim.client_test_source
        rows = sim.client_test.rows
    # Examples on other machines are placeholders; only their number is known here.
    source = sim.data.source
    examples = digest_array_contents(source.x, source.y) if sim.clients.here is None else ""
    data = (
        f"{examples} {digest_data_and_partition([], sim.clients, use_file_fingerprints=False)}",
        [digest_array_contents(dataset.x, dataset.y) for dataset in sources.values()],
        digest_array_contents(*rows),
        digest_array_contents(sim.public) if isinstance(sim.public, Tensor) else None,
    )
    sizes = [len(dataset.rows) for dataset in sets.values()]
    split_digest = _digest_streamed_split(sim.clients, sizes)
    return sha256(repr(data).encode()).hexdigest() + split_digest


def _digest_streamed_split(clients: Clients, other_sizes: Sequence[int]) -> str:
    """Return a suffix for the digest of streamed data, from targets, sizes and partition; or "".

    It leaves out the inputs, so it stays the same when a damaged file is repaired.
    """
    if not isinstance(clients.x, StreamedInputs):
        return ""
    arrays = [clients.y, np.array(other_sizes)]
    return f" {digest_data_and_partition(arrays, clients, use_file_fingerprints=False)}"
