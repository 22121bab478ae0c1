"""Describe the settings and digest the data of a `fedlocal.Method`'s run."""

import hashlib
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.lazy.examples import Request, map_arrays
from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.methods.sources import Source, TensorSource
from fedlocal.objective.network.upcasting import UpcastingForward
from fedlocal.runs.checkpoints.fingerprint import (
    Identity,
    describe_loss,
    digest_split,
    digest_with_partition,
    examples_digest,
    shared_digest,
)
from fedlocal.utils.source_code import identify_code
from fedlocal.utils.version import __version__


def identify_method_run(sim: MethodSimulation) -> Identity:
    """Return the identity of a run. It reads all tensors, and one example of each lazy set."""
    sources = [one.source for one in (sim.test, sim.validation) if one is not None]
    rows = []
    if sim.client_test is not None and sim.clients.here is None:
        sources, rows = [*sources, sim.client_test_source], sim.client_test.rows
    public = examples_digest(sim.public) if isinstance(sim.public, Tensor) else None
    data = (
        _digest_training_data(sim),
        [*map(_digest_source, sources)],
        examples_digest(*rows),
        public,
    )
    settings = _sha256(describe_method_settings(sim))
    sizes = [len(one.rows) for one in (sim.test, sim.validation) if one is not None]
    return Identity(
        settings,
        _sha256(data) + digest_split(sim.clients, sizes),
        torch.get_num_threads(),
        identify_code(),
    )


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
    if isinstance(source, TensorSource):
        return parts | {"the inputs": source.x, "the targets": source.y}
    return parts | {"the examples": _digest_source(source)}


def _read_model(sim: MethodSimulation) -> tuple[dict[str, Any], list[str]]:
    """Return the initial model's state, and the names of its frozen parameters."""
    model = sim.create_model(0) if sim.model is None else sim.model
    frozen = [name for name, one in model.named_parameters() if not one.requires_grad]
    frozen += ["frozen_dtype"] * bool(UpcastingForward.find_all(model))
    return model.state_dict(keep_vars=True), frozen


def _describe_settings(sim: MethodSimulation, model: str) -> dict[str, str]:
    method, data = sim.method, sim.data
    settings = {
        "clients": len(sim.clients),
        "dtype": sim.like.dtype,
        "keeps_models": sim.keeps_models,
        "pixels": sim.clients.pixels,
        **{name: getattr(data, name) for name in ("batch_size", "loader_sizes", "augment")},
        **{name: getattr(sim, name) for name in ("participation", "seed", "clock", "faults")},
        "guard": sim.guard.mode,
    }
    return {
        "strategy": describe_loss(type(method)),
        **{f"strategy.{name}": describe_loss(value) for name, value in vars(method).items()},
        "initial model": model,
        "loss": describe_loss(sim.loss),
        **{name: repr(value) for name, value in settings.items()},
    }


def _digest_training_data(sim: MethodSimulation) -> str:
    # Examples on other machines are placeholders; only their number is known here.
    is_here = sim.clients.here is None
    examples = _digest_source(sim.data.source) if is_here else ""
    return f"{examples} {digest_with_partition([], sim.clients, by_scans=False)}"


def _digest_source(source: Source) -> str:
    if isinstance(source, TensorSource):
        return examples_digest(source.x, source.y)
    starts, parts = source.examples.starts, list[Any]()
    for batch in source.prefetcher.iterate([Request(np.array([start])) for start in starts[:-1]]):
        map_arrays(lambda one: parts.append(_describe_value(one)), batch)
    return _sha256((starts.tolist(), parts))


def _describe_value(value: Any) -> str:
    is_dense = isinstance(value, Tensor) and value.layout == torch.strided
    is_plain = is_dense or isinstance(value, int | float | str)
    return describe_loss(value if is_plain else type(value))


def _sha256(value: Any) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()
