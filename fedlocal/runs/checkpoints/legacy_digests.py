"""Compare a run with a checkpoint of format 6 or earlier, which has no record.

Stored digests depend on every text in this file, so new settings do not belong here.
"""

import hashlib
from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal._compat.import_hooks import find_current_name
from fedlocal.data.clients.loaders import LoaderClients
from fedlocal.data.lazy.sources import DataOrigin
from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.objective.checks.default_loss import compute_squared_error
from fedlocal.objective.criteria import INITIAL_ATTRIBUTES
from fedlocal.objective.network.forward import Task
from fedlocal.objective.network.upcasting import UpcastingForward
from fedlocal.rounds.extensions.diagnostics import Diagnostics
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.checkpoints.fingerprint import params_sha256
from fedlocal.utils.reading import read_json, wrap_parse_errors
from fedlocal.utils.run_layout import CALL_SETTINGS
from fedlocal.utils.stable_repr import get_checkpoint_class_name

# Names of the tensors in `_collect_legacy_digest_inputs`.
_INITIAL_WEIGHTS = "the initial weights"
_FROZEN_PREFIX = "the frozen tensor "
_LOCAL_PART_NAMES = "the personal parameters", "the buffers"
# Types that are described by their repr.
_PLAIN_TYPES = (bool, int, float, str, range, torch.dtype, np.dtype)


def digest_legacy_settings(sim: AnySimulation, version: str) -> str:
    """Return the settings digest (`Identity.run`) as `version` of fedlocal computed it.

    It is used to check that a checkpoint of format 6 or earlier belongs to this run. It hashes the
    reprs of the settings, so it matches the stored digest only if none has changed since that
    version.
    """
    if isinstance(sim, MethodSimulation):
        return _digest_repr(_describe_method_settings(sim))
    # The default repr contains the address of the object, which differs between processes.
    extensions = [
        describe_reproducibly(extension)
        if type(extension).__repr__ is object.__repr__
        else extension
        for extension in sim.extensions
    ]
    conditions = (
        sim.participation,
        sim.clock,
        [each for each in extensions if not isinstance(each, Diagnostics)],
    )
    return hashlib.sha256(
        f"{_digest_legacy_run_inputs(sim, version)} {conditions!r}".encode()
    ).hexdigest()


def _digest_legacy_run_inputs(sim: Simulation, version: str) -> str:
    """Hash the fedlocal version, strategy, model and training settings as old checkpoints did.

    The result is one part of the settings digest in checkpoints of format 6 or earlier.
    """
    parts = [
        _to_legacy_digest_input(name, part)
        for name, part in _collect_legacy_digest_inputs(sim).items()
    ]
    return _digest_repr((version, *parts))


def _collect_legacy_digest_inputs(sim: Simulation) -> dict[str, Any]:
    """Return by name the settings and tensors that checkpoints of format 6 or earlier hashed.

    The entries are in the order in which they were hashed.
    """
    objective = sim.objective
    local_parts = zip(_LOCAL_PART_NAMES, sim.initial_parts, strict=True)
    optional = {
        "privacy": objective.private,
        "accumulate": objective.accumulate > 1 and f"accumulate={objective.accumulate}",
        "model.frozen_dtype": bool(UpcastingForward.find_all(objective.model)) and "frozen_dtype",
        **_describe_forward(objective.task),
    }
    return {
        "the method": sim.strategy,
        "the model's layers": objective.layout,
        "model.buffers": sim.buffers,
        "model.personal_steps": sim.personal_steps,
        "model.l2": objective.l2,
        "the loss": _describe_loss_if_known(objective.loss, sim.origin),
        _INITIAL_WEIGHTS: sim.start,
        "dtype": str(sim.start.dtype),
        "K": len(sim.clients),
        "batch_size": sim.batch_size,
        "seed": sim.seed,
        "the scaling of images": sim.clients.pixels,
        "augment": objective.augment,
        "precision": objective.precision,
        "clip_norm": objective.clip_norm,
        **{_FROZEN_PREFIX + name: tensor for name, tensor in objective.constants.items()},
        **{name: part for name, part in local_parts if isinstance(part, Tensor)},
        **{name: value for name, value in optional.items() if value},
    }


def _to_legacy_digest_input(name: str, value: Any) -> Any:
    """Return the value whose repr old checkpoints hashed for the setting or tensor `value`.

    If `name` denotes one of the model's tensors, the value is a string with the tensor's SHA-256
    digest. Any other setting is returned unchanged.
    """
    if name == _INITIAL_WEIGHTS:
        return params_sha256(value)
    if name.startswith(_FROZEN_PREFIX):
        return f"{name.removeprefix(_FROZEN_PREFIX)} {describe_reproducibly(value)}"
    return describe_reproducibly(value) if name in _LOCAL_PART_NAMES else value


def _describe_method_settings(sim: MethodSimulation) -> dict[str, str]:
    """Return the settings that affect the results of a `fedlocal.Method` run, as strings by name.

    Checkpoints of format 6 or earlier identified their run by these strings.
    """
    tensors, frozen = _read_initial_model_state(sim)
    return _format_method_settings(sim, _digest_repr((describe_reproducibly(tensors), frozen))[:12])


def _read_initial_model_state(sim: MethodSimulation) -> tuple[dict[str, Any], list[str]]:
    """Return the initial model's state, and the names of its frozen parameters."""
    model = sim.create_model(0) if sim.model is None else sim.model
    frozen = [name for name, param in model.named_parameters() if not param.requires_grad]
    if UpcastingForward.find_all(model):
        frozen.append("frozen_dtype")
    return model.state_dict(keep_vars=True), frozen


def _format_method_settings(sim: MethodSimulation, model_digest: str) -> dict[str, str]:
    """Format the settings of a `fedlocal.Method` run as the strings that old checkpoints stored.

    The result maps setting names to strings, with `model_digest` as the entry "initial model".
    """
    method = sim.method
    data = sim.data
    loaders = sim.clients.options if isinstance(sim.clients, LoaderClients) else ()
    # A site's loader has the run's batch size, and the server does not know of it.
    loaders = loaders if sim.clients.here is None else ()
    settings = {
        "clients": len(sim.clients),
        "dtype": sim.like.dtype,
        "keeps_models": sim.keeps_models,
        "pixels": sim.clients.pixels,
        "batch_size": data.batch_size,
        "loader_sizes": {
            client: loader.batch_size for client, loader in enumerate(loaders) if loader
        },
        "augment": data.augment,
        **{name: getattr(sim, name) for name in ("participation", "seed", "clock", "faults")},
        "guard": sim.guard.mode,
        **sim.protocol.list_changes(),
        **({"accumulate": data.task.micro_batches} if data.task.micro_batches > 1 else {}),
    }
    return {
        "strategy": describe_reproducibly(type(method)),
        **{
            f"strategy.{name}": describe_reproducibly(value) for name, value in vars(method).items()
        },
        "initial model": model_digest,
        "loss": _describe_loss_if_known(sim.loss, sim.origin),
        **_describe_forward(data.task),
        **{name: repr(value) for name, value in settings.items()},
    }


def diff_legacy_settings(checkpoint_folder: Path, sim: AnySimulation) -> list[str]:
    """Return "key: old -> new" for each setting of `sim` that differs from an old checkpoint's.

    The old values come from the JSON settings file next to a checkpoint of format 6 or earlier. The
    list is empty if the folder has no such file.

    Raises:
        ValueError: The file is damaged.
    """
    path = checkpoint_folder / CALL_SETTINGS
    if not path.is_file():
        return []
    with wrap_parse_errors(path, "the settings of a run", "remove the file"):
        stored = {key: str(text) for key, text in read_json(path)["settings"].items()}
    return [
        f"{key}: {stored[key]} -> {text}"
        for key, text in _describe_settings(sim).items()
        if key in stored and text not in (stored[key], find_current_name(stored[key]))
    ]


def _describe_settings(sim: AnySimulation) -> dict[str, str]:
    """Return a run's settings as strings by dotted key, such as "strategy.inner".

    They have the form of the settings file next to a checkpoint of format 6 or earlier, with which
    they are compared.
    """
    if isinstance(sim, MethodSimulation):
        return _describe_method_settings(sim)
    objective = sim.objective
    extensions = (
        extension for extension in sim.extensions if not isinstance(extension, Diagnostics)
    )
    parts = {
        "strategy": sim.strategy,
        "initial model": params_sha256(sim.start)[:12],
        "loss": describe_reproducibly(objective.loss),
        **_describe_forward(objective.task),
        "batch_size": str(sim.batch_size),
        **{name: getattr(sim, name) for name in ("participation", "seed", "clock")},
        **{name: getattr(objective, name) for name in ("l2", "augment", "precision", "clip_norm")},
        **{get_checkpoint_class_name(extension): extension for extension in extensions},
    }
    return dict(pair for key, value in parts.items() for pair in _flatten_setting(key, value))


def _flatten_setting(key: str, value: Any) -> Iterator[tuple[str, str]]:
    """Flatten the nested setting `value` into (dotted key, string) pairs, with `key` as the prefix.

    A number, string or None yields its text. A dataclass yields its class path and then the fields
    of its repr, and a list or tuple yields its items. Other values are skipped.
    """
    if value is None or isinstance(value, int | float | str):
        yield key, str(value)
    elif is_dataclass(value):
        yield key, f"{type(value).__module__}.{type(value).__qualname__}"
        for field in fields(value):
            if field.repr:
                yield from _flatten_setting(f"{key}.{field.name}", getattr(value, field.name))
    elif isinstance(value, list | tuple):
        for index, item in enumerate(value):
            yield from _flatten_setting(f"{key}[{index}]", item)


def _describe_loss_if_known(loss: Any, origin: DataOrigin) -> str:
    """Describe the loss by a string that is the same in every process, for the settings digest.

    The result is "" in a deployment with `dataset.structured=true` (`origin.is_structured`), where
    only the remote clients know the loss.
    """
    return "" if origin.is_structured else describe_reproducibly(loss)


def _describe_forward(task: Task | None) -> dict[str, str]:
    """Return {"forward": description} for a user's forward function; {} if there is none."""
    return {"forward": describe_reproducibly(task.forward)} if task and task.forward else {}


def describe_reproducibly(value: Any) -> str:
    """Describe a loss or a setting by a string that is the same in every process.

    A function is described by its dotted path and bound arguments, a tensor or array by its dtype,
    shape and digest, and a plain value by its repr. Containers are described by their items, and
    other objects by their class and attributes, including a module's tensors.

    >>> from fedlocal.objective.losses import cross_entropy
    >>> describe_reproducibly(partial(cross_entropy, margin=2))
    'fedlocal.objective.losses.cross_entropy(margin=2)'
    """
    if isinstance(value, partial):
        arguments = [describe_reproducibly(item) for item in value.args]
        arguments += [
            f"{key}={describe_reproducibly(item)}" for key, item in sorted(value.keywords.items())
        ]
        return f"{describe_reproducibly(value.func)}({', '.join(arguments)})"
    if isinstance(value, Tensor):
        return f"{value.dtype}{list(value.shape)} {params_sha256(value)}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(describe_reproducibly, value))}]"
    if isinstance(value, dict):
        items = ", ".join(f"{key}: {describe_reproducibly(item)}" for key, item in value.items())
        return "{" + items + "}"
    if value is None or isinstance(value, _PLAIN_TYPES):
        return repr(value)
    if isinstance(value, np.ndarray) and not value.dtype.hasobject:
        return f"{value.dtype}{list(value.shape)} {hashlib.sha256(value.tobytes()).hexdigest()}"
    if isinstance(value, np.generic):
        return repr(value.item())
    if isinstance(value, set | frozenset):
        return f"{{{', '.join(sorted(map(describe_reproducibly, value)))}}}"
    return _describe_object(value)


def _describe_object(value: Any) -> str:
    """Describe a function or class by its dotted path, and an object by its class and state."""
    if value is compute_squared_error:
        # Stored digests have this name.
        return "fedlocal.api.method_preparation.compute_squared_error"
    if hasattr(value, "__qualname__"):
        return f"{value.__module__}.{value.__qualname__}"
    class_path = f"{type(value).__module__}.{type(value).__qualname__}"
    stored_path = f"fedlocal.slots.compress.wrappers.{type(value).__qualname__}"
    if find_current_name(stored_path) == class_path:
        class_path = stored_path
    if not isinstance(value, nn.Module):
        if not hasattr(value, "__dict__"):
            return class_path
        return f"{class_path} {describe_reproducibly(vars(value))}"
    attributes = vars(value).get(INITIAL_ATTRIBUTES, vars(value))
    public = {key: member for key, member in attributes.items() if not key.startswith("_")}
    children = {key: describe_reproducibly(member) for key, member in value.named_children()}
    return (
        f"{class_path} {describe_reproducibly(public)}"
        f" {describe_reproducibly(value.state_dict())} {children}"
    )


def _digest_repr(value: Any) -> str:
    """Return the hexadecimal SHA-256 digest of a value's repr."""
    return hashlib.sha256(repr(value).encode()).hexdigest()
