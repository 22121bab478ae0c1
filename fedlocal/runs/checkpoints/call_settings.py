"""Compare the settings of a `simulate` call with those of the call that began the run.

The checkpoint's digest covers every setting, but a later commit may change it by adding a field to
a component. The settings are therefore also stored one by one, and those that both commits have
are compared.
"""

import json
from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import Any

from fedlocal._compat.import_hooks import present_name
from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.rounds.extensions.diagnostics import Diagnostics
from fedlocal.runs.checkpoints.fingerprint import describe_forward, describe_loss, params_sha256
from fedlocal.runs.checkpoints.method_identity import describe_method_settings
from fedlocal.utils.atomic import write_atomically
from fedlocal.utils.formats import FORMAT
from fedlocal.utils.reading import parsing, read_json
from fedlocal.utils.run_layout import CALL_SETTINGS
from fedlocal.utils.secret_files import SECRET
from fedlocal.utils.stable_repr import get_stored_name


def save_settings(place: Path, sim: AnySimulation) -> None:
    """Write the settings of a run into the folder of its checkpoint."""
    place.mkdir(exist_ok=True)
    content = {"format": FORMAT, "settings": _describe_settings(sim)}
    mode = None if sim.account is None else SECRET
    write_atomically(place / CALL_SETTINGS, json.dumps(content, indent=1) + "\n", mode)


def find_changed_settings(place: Path, sim: AnySimulation) -> list[str]:
    """Return a line for each setting that differs from the stored one; none if none are stored.

    Raises:
        ValueError: The file is damaged.
    """
    if not (place / CALL_SETTINGS).is_file():
        return []
    with parsing(place / CALL_SETTINGS, "the settings of a run", "remove the file"):
        stored = {
            key: str(text) for key, text in read_json(place / CALL_SETTINGS)["settings"].items()
        }
    return [
        f"{key}: {stored[key]} -> {text}"
        for key, text in _describe_settings(sim).items()
        if key in stored and text not in (stored[key], present_name(stored[key]))
    ]


def _describe_settings(sim: AnySimulation) -> dict[str, str]:
    if isinstance(sim, MethodSimulation):
        return describe_method_settings(sim)
    objective = sim.objective
    extensions = (one for one in sim.extensions if not isinstance(one, Diagnostics))
    parts = {
        "strategy": sim.strategy,
        "initial model": params_sha256(sim.start)[:12],
        "loss": describe_loss(objective.loss),
        **describe_forward(objective.task),
        "batch_size": str(sim.batch_size),
        **{name: getattr(sim, name) for name in ("participation", "seed", "clock")},
        **{name: getattr(objective, name) for name in ("l2", "augment", "precision", "clip_norm")},
        **{get_stored_name(one): one for one in extensions},
    }
    return dict(pair for key, value in parts.items() for pair in _flatten(key, value))


def _flatten(key: str, value: Any) -> Iterator[tuple[str, str]]:
    """Yield the classes and plain values in a value and its fields, by their dotted keys."""
    if value is None or isinstance(value, int | float | str):
        yield key, str(value)
    elif is_dataclass(value):
        yield key, f"{type(value).__module__}.{type(value).__qualname__}"
        for field in (field for field in fields(value) if field.repr):
            yield from _flatten(f"{key}.{field.name}", getattr(value, field.name))
    elif isinstance(value, list | tuple):
        for place, item in enumerate(value):
            yield from _flatten(f"{key}[{place}]", item)
