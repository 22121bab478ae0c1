"""Migrate a checkpoint, in which each container is a list of its kind and its content."""

from collections.abc import Callable
from typing import Any

from fedlocal.migrations.names import translate_extension_name, translate_tuple_name
from fedlocal.migrations.releases import infer_writer_version, parse_release
from fedlocal.migrations.rules import list_later_corrections

# The position of the field of `RunState` that was False if the run had the clock of 0.3. The
# extensions' states followed it.
_CLOCK_FIELD = 20
# Prefix of the extensions' keys by which 0.6 to 0.10 kept a fault of an earlier release for a run.
_KEPT_FAULT_PREFIX = "legacy "


def _migrate_value(value: Any, kept_rules: set[str]) -> Any:
    """Return a stored value with present names, and add the rules that its states have kept."""
    if not isinstance(value, list) or value[0] == "array":
        return value
    kind, content = value
    if kind == "dict":
        return [kind, {key: _migrate_value(item, kept_rules) for key, item in content.items()}]
    kind = translate_tuple_name(kind)
    parts = [_migrate_value(item, kept_rules) for item in content]
    if kind == "fedlocal:RunState" and len(parts) > _CLOCK_FIELD:
        if not parts.pop(_CLOCK_FIELD):
            kept_rules.add("clock")
        parts[_CLOCK_FIELD:] = [
            _migrate_extensions(one, kept_rules) for one in parts[_CLOCK_FIELD:]
        ]
    return [kind, parts]


def _migrate_extensions(extensions: Any, kept_rules: set[str]) -> Any:
    kind, states = extensions
    if kind != "dict":
        return extensions
    if any(key.startswith(_KEPT_FAULT_PREFIX) for key in states):
        kept_rules.add("own_code")
    return [kind, {translate_extension_name(key): state for key, state in states.items()}]


def _migrate_checkpoint(stored: dict[str, Any]) -> dict[str, Any]:
    kept_rules = set[str]()
    checkpoint = _migrate_value(stored["checkpoint"], kept_rules)
    _, ((_, identity), _) = checkpoint
    # The version is the last of four fields, and 0.1 has none.
    version = infer_writer_version(identity[3] if identity[3:] else "0.1.0", stored["format"])
    identity[3:] = [version]
    rules = {*list_later_corrections(parse_release(version)), *kept_rules}
    return stored | {"checkpoint": checkpoint, "superseded_rules": sorted(rules)}


def migrate_data_digest(
    stored: str,
    version: str,
    present: str,
    is_lazy_method: bool,
    digest_all_windows: Callable[[], str],
) -> str:
    """Return a checkpoint's digest of the data in today's scheme; "" if there is no such digest.

    Args:
        stored: The digest in the checkpoint.
        version: The version that wrote it.
        present: The digest of the data that the run has now.
        is_lazy_method: Whether a `Method` reads a `Dataset`. 0.6 digested only its first example.
        digest_all_windows: Digests those data as up to 0.4, which read all windows of token files.
    """
    release = parse_release(version)
    if stored == present or release >= (0, 7):
        return stored
    if is_lazy_method:
        return ""
    return present if release < (0, 5) and stored == digest_all_windows() else stored


STEPS = (("checkpoint", 8, _migrate_checkpoint),)
