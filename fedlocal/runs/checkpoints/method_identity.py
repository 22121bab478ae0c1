"""Describe the settings and digest the data of a `fedlocal.Method`'s run."""

import hashlib
from typing import Any

import torch
from torch import Tensor

from fedlocal.data.clients.loaders import LoaderClients
from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.objective.network.upcasting import UpcastingForward
from fedlocal.runs.checkpoints.data_corrections import digest_first_examples, is_before_corrections
from fedlocal.runs.checkpoints.fingerprint import (
    Identity,
    describe_forward,
    describe_loss,
    describe_shared_loss,
    digest_split,
    digest_with_partition,
    examples_digest,
    shared_digest,
)
from fedlocal.utils.source_code import identify_code
from fedlocal.utils.version import __version__


def identify_method_run(sim: MethodSimulation, saved: Identity | None = None) -> Identity:
    """Return the identity of a run, whose digest of the data is comparable with `saved`."""
    data = _digest_data(sim, {})
    if saved is not None and saved.data != data and is_before_corrections(saved):
        former = {role: digest_first_examples(one) for role, one in sim.origin.lazy.items()}
        data = saved.data if _digest_data(sim, former) == saved.data else data
    settings = _sha256(describe_method_settings(sim))
    return Identity(settings, data, torch.get_num_threads(), identify_code())


def _digest_data(sim: MethodSimulation, known: dict[str, str]) -> str:
    """Return `Identity.data`, with the `known` digests of some sets, by their roles."""
    sets = {name: one for name in ("test", "validation") if (one := getattr(sim, name))}
    sources, rows = {name: one.source for name, one in sets.items()}, ()
    if sim.client_test is not None and sim.clients.here is None:
        role = "clients" if sim.client_test_source is sim.data.source else "client_test"
        sources[role], rows = sim.client_test_source, sim.client_test.rows
    data = (
        _digest_training_data(sim, known.get("clients")),
        [known.get(role) or examples_digest(one.x, one.y) for role, one in sources.items()],
        examples_digest(*rows),
        examples_digest(sim.public) if isinstance(sim.public, Tensor) else None,
    )
    sizes = [len(one.rows) for one in sets.values()]
    return _sha256(data) + ("" if "clients" in known else digest_split(sim.clients, sizes))


def digest_shared_run(sim: AnySimulation) -> str:
    """Return the digest of what the server and the nodes build from the same configuration."""
    if not isinstance(sim, MethodSimulation):
        return shared_digest(sim)
    data = _digest_training_data(sim) if sim.clients.here is None else ""
    return _sha256((__version__, describe_method_settings(sim), data))


def describe_method_settings(sim: MethodSimulation) -> dict[str, str]:
    """Return a text for each setting that the numbers of the run depend on."""
    tensors, frozen = _read_model(sim)
    return _describe_settings(sim, _sha256((describe_loss(tensors), frozen))[:12])


def list_method_parts(sim: MethodSimulation) -> dict[str, Any]:
    """Return the settings, tensors and examples of `digest_shared_run`, by their names."""
    (tensors, frozen), source = _read_model(sim), sim.data.source
    parts: dict[str, Any] = _describe_settings(sim, repr(frozen))
    for name, one in tensors.items():
        parts[f"the tensor {name}"] = one if isinstance(one, Tensor) else describe_loss(one)
    if sim.clients.here is not None:
        return parts
    return parts | {"the inputs": source.x, "the targets": source.y}


def _read_model(sim: MethodSimulation) -> tuple[dict[str, Any], list[str]]:
    """Return the initial model's state, and the names of its frozen parameters."""
    model = sim.create_model(0) if sim.model is None else sim.model
    frozen = [name for name, one in model.named_parameters() if not one.requires_grad]
    frozen += ["frozen_dtype"] * bool(UpcastingForward.find_all(model))
    return model.state_dict(keep_vars=True), frozen


def _describe_settings(sim: MethodSimulation, model: str) -> dict[str, str]:
    method, data = sim.method, sim.data
    loaders = sim.clients.options if isinstance(sim.clients, LoaderClients) else ()
    # A site's loader has the run's batch size, and the server does not know of it.
    loaders = loaders if sim.clients.here is None else ()
    settings = {
        "clients": len(sim.clients),
        "dtype": sim.like.dtype,
        "keeps_models": sim.keeps_models,
        "pixels": sim.clients.pixels,
        "batch_size": data.batch_size,
        "loader_sizes": {k: one.batch_size for k, one in enumerate(loaders) if one},
        "augment": data.augment,
        **{name: getattr(sim, name) for name in ("participation", "seed", "clock", "faults")},
        "guard": sim.guard.mode,
        **sim.protocol.list_changes(),
    }
    return {
        "strategy": describe_loss(type(method)),
        **{f"strategy.{name}": describe_loss(value) for name, value in vars(method).items()},
        "initial model": model,
        "loss": describe_shared_loss(sim.loss, sim.origin),
        **describe_forward(data.task),
        **{name: repr(value) for name, value in settings.items()},
    }


def _digest_training_data(sim: MethodSimulation, known: str | None = None) -> str:
    # Examples on other machines are placeholders; only their number is known here.
    is_here, source = sim.clients.here is None, sim.data.source
    examples = known or (examples_digest(source.x, source.y) if is_here else "")
    return f"{examples} {digest_with_partition([], sim.clients, by_scans=False)}"


def _sha256(value: Any) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()
