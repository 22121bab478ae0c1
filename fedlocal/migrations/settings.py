"""Migrate stored settings: configurations, overrides, a sweep's copy of conf/, and records."""

import re
from collections.abc import Callable, Iterable, Mapping
from copy import deepcopy
from math import isclose
from pathlib import Path
from typing import Any

from fedlocal.migrations.names import translate_target
from fedlocal.migrations.rules import (
    KEPT_UNLESS_LISTED,
    RULES,
    SHOWN_BY_DIGEST,
    Release,
    has_all_keys,
    has_default_drift_rate,
    infer_writer_version,
    list_superseded_rules,
    may_need_more_gradients,
    parse_release,
)
from fedlocal.utils.files.run_layout import STATE
from fedlocal.utils.flat_config import flatten

Content = dict[str, Any]

_GROUPS = "attack|availability|companion|correction|inner|mixing|outer_rate|privacy|sampling"
# One plus could also set these keys of fedlocal.
_SWITCHES = "batch_order|deterministic|stop_at_steps"
_KEYS = "accept|accumulate|baselines|name|redundancy|tune|tune_seeds"
_NAMES = rf"{_GROUPS}|{_SWITCHES}|{_KEYS}|scoring(?==[^{{])"
_ADDITION = re.compile(rf"(\++)({_NAMES})(\.[\w.]+)?=(.*)")
# A sweep puts a backslash before braces.
_REFERENCE = r"(\$\\?{{)(?:_own_\.)?{}\b"

# Top-level keys that a configuration may lack, with the value that describes its run.
# `deterministic` only chooses among kernels that cuDNN was free to take before.
_ADDED_KEYS = {
    "deterministic": True,
    "stop_at_steps": False,
    "batch_order": "round",
    "accumulate": 1,
    "accept": [],
    "redundancy": 0,
    "guard": {"_target_": "fedlocal.Guard", "mode": "stop", "factor": None, "loss": 100.0},
}
# The settings that do what a component did before a release gave it that key.
_ADDED_SETTINGS: Mapping[Release, Mapping[str, Content]] = {
    (0, 4): {
        "fedlocal.slots.inner.CosineRate": {"after": 0},
        "fedlocal.MacroF1": {"absent": 0.0},
        "fedlocal.R2": {"constant": True},
    },
    (0, 5): {
        "fedlocal.CropFlip": {"crop_probability": 1.0},
        "fedlocal.data.cifar10": {"normalize": None},
        "fedlocal.data.npz": {"normalize": None},
    },
    (0, 6): {
        "partitions.dirichlet_prior": {"per_example": False},
        "strategies.fedadam": {"bias_correction": False},
        "strategies.fedala": {"weight_steps": 1},
        "strategies.fednova": {"form": "paper"},
        "strategies.fedsmoo": {"decay_in_sam": True},
        "strategies.fedyogi": {"bias_correction": False},
        "strategies.scaffold": {"form": "paper"},
    },
    (0, 10): {"fedlocal.flower.FlowerEngine": {"reuse": True}},
    (0, 11): {
        "fedlocal.data.huggingface": {"encoding": None},
        "fedlocal.data.text_csv": {"text": None},
    },
}
# The lines for such keys that a sweep's copy of conf/ lacks, by file.
_ADDED_LINES = {
    "config.yaml": ("batch_order: round", "accept: []", "tune: null", "tune_seeds: 2"),
    "dataset/huggingface.yaml": ("  encoding: null",),
    "dataset/text_csv.yaml": ("text: null",),
    "runtime/flower.yaml": ("reuse: true",),
    "strategy/scaffold.yaml": ("drift_rate: null",),
    "strategy/vrl_sgd.yaml": ("drift_rate: null",),
}
# Up to 0.10, the clock charged one gradient for every step.
_GRADIENTS = "clock.gradients_per_step"
_TIMEOUT = "runtime.timeout_seconds"
# Keys that selected a superseded rule, parser or recipe.
_RETIRED_KEYS = (
    "_own_redundancy_",
    "_recipes_",
    "dataset._replay_",
    "dataset.reading",
    "loss._context_by_name_",
    "partition._copied_client_tests_",
    "partition._former_client_tests_",
    "strategy.by_steps",
)
_TARGET = re.compile(r"(_target_(?:=|: +))([\w.]+)")
# A user's command could add these keys before fedlocal had them.
_ADDED_WITH_PLUS = re.compile(r"^\+(?=(deterministic|stop_at_steps|batch_order)=)")
# An override whose number has as many digits as only a rounding error gives it.
_LONG_NUMBER = re.compile(r"[^=]+=(-?\d+\.\d{14,}(?:e-\d+)?)")


def _rename_variables(stored: Content) -> Content:
    """Return the `overrides` of a run or a sweep, and any `config`, with the variables renamed.

    A user's variable NAME becomes `own_NAME` if fedlocal has a key or a group NAME. Up to 0.10,
    `+NAME=...` could define such a variable, and a sweep stored `${_own_.NAME}` for it.
    """
    overrides, config = stored.get("overrides", []), stored.get("config", {})
    for addition in filter(None, map(_ADDITION.fullmatch, overrides)):
        if _is_variable(addition, "\n".join(overrides), config):
            stored = _rename_variable(stored, addition)
    return stored


def _is_variable(addition: re.Match[str], command: str, config: Content) -> bool:
    """Return whether an override added a variable. A run's references may have been resolved."""
    plus, name, subkey, value = addition.groups()
    if re.search(rf"(?m)^{name}[.=]", command):
        return False
    if re.search(rf"(?m)^(?!name=|tracking).*{_REFERENCE.format(name)}", command):
        return True
    if subkey or value.startswith("{"):
        return name in config and "_target_" not in str(config[name])
    if re.fullmatch(_SWITCHES, name):
        return name in config and config[name] != _parse_value(value)
    return plus == "+" or f"_own_{name}_" in config


def _rename_variable(stored: Content, addition: re.Match[str]) -> Content:
    _, name, subkey, text = addition.groups()
    key, reference, config = f"own_{name}", _REFERENCE.format(name), dict(stored.get("config", {}))
    overrides = [re.sub(reference, rf"\1{key}", one) for one in stored["overrides"]]
    is_group = re.fullmatch(_GROUPS, name) is not None
    # An option of the user's group NAME stays in its folder.
    is_value = re.search(rf"{{{key}\\?}}", " ".join(overrides)) or not text[:1].isalpha()
    is_option = is_group and not (subkey or is_value) and isinstance(config.get(name, {}), dict)
    added = f"{name}@{key}" if is_option else key
    overrides = [re.sub(rf"^(\++){name}(?=[.=])", rf"\1{added}", one) for one in overrides]
    if name in config and (is_group or subkey or config[name] == _parse_value(text)):
        config[key] = config.pop(name)
    elif config and not (is_group or subkey):
        # The configuration has the value of fedlocal's key.
        config[key] = _parse_value(text)
    return stored | {"overrides": overrides} | ({"config": config} if config else {})


def _parse_value(text: str) -> Any:
    # A user's own training loop imports this package, and needs no OmegaConf.
    from omegaconf import OmegaConf

    parsed: Any = OmegaConf.to_container(OmegaConf.from_dotlist([f"value={text}"]))
    return parsed["value"]


def _round_range_values(stored: Content) -> Content:
    """Replace values such as 0.30000000000000004, which a `range` gave, by the intended ones."""
    exact = dict[float, float]()
    for match in filter(None, map(_LONG_NUMBER.fullmatch, stored.get("overrides", ()))):
        value = float(match[1])
        short = float(f"{value:.8g}")
        # The bound lies between a range's residues of zero and the machine epsilon.
        if abs(value) < 2e-16:
            exact[value] = 0.0
        elif isclose(short, value, rel_tol=1e-13):
            exact[value] = short

    def replace(item: Any) -> Any:
        if isinstance(item, dict):
            return {key: replace(one) for key, one in item.items()}
        if isinstance(item, str) and (match := _LONG_NUMBER.fullmatch(item)):
            return item.replace(match[1], str(replace(float(match[1]))))
        if isinstance(item, list):
            return [*map(replace, item)]
        return exact.get(item, item) if isinstance(item, float) else item

    return stored | {key: replace(stored[key]) for key in ("overrides", "config") if key in stored}


def translate_targets(value: Any, added: Mapping[str, Content]) -> Any:
    """Return a copy of a configuration with present targets, and with their added settings."""
    if isinstance(value, list):
        return [translate_targets(item, added) for item in value]
    if not isinstance(value, dict):
        return value
    group = {key: translate_targets(item, added) for key, item in value.items()}
    if isinstance(group.get("_target_"), str):
        group["_target_"] = translate_target(group["_target_"])
        for key, setting in added.get(group["_target_"], {}).items():
            group.setdefault(key, setting)
    return group


def _migrate_config(stored: Content, release: Release) -> tuple[Content, list[str]]:
    """Return a file's resolved configuration in its present form, and its superseded rules."""
    added = dict[str, Content]()
    for added_in, settings in _ADDED_SETTINGS.items():
        if release < added_in:
            added |= settings
    config = translate_targets(stored["config"], added)
    if release < (0, 9):
        if has_default_drift_rate(flatten(config)):
            config["strategy"]["drift_rate"] = 1.0
        if "redundancy" in config:
            config |= {"_own_redundancy_": True}
    rules = list_superseded_rules(config, release)
    if "_own_redundancy_" in config:
        # The variable was the user's, and added no copies.
        config["redundancy"] = 0
    typed = {one.partition("=")[0] for one in stored.get("overrides", ())}
    for key in _RETIRED_KEYS:
        group, _, name = key.rpartition(".")
        owner = config.get(group) if group else config
        # A user's `_target_` in a built-in option has received that option's keys.
        is_inherited = f"{group}._target_" in typed and f"+{key}" not in typed
        if isinstance(owner, dict) and (name[0] == "_" or is_inherited or _is_built_in(owner)):
            owner.pop(name, None)
    # Up to 0.10, Flower's engine had the time limit of a deployment by default.
    runtime = config.get("runtime", {})
    has_default_limit = "patience_seconds" in runtime and runtime.get("timeout_seconds") == 600
    if has_default_limit and _TIMEOUT not in typed:
        config["runtime"]["timeout_seconds"] = None
    for key, value in _ADDED_KEYS.items():
        config.setdefault(key, deepcopy(value))
    loader = str(config.get("dataset", {}).get("_target_", "fedlocal."))
    if release < (0, 11) and (loader.endswith(".on_nodes") or not loader.startswith("fedlocal.")):
        config["dataset"].setdefault("stream", False)
    if release < (0, 11) and may_need_more_gradients(flatten(config)):
        config["clock"]["gradients_per_step"] = 1
    return config, rules


def _is_built_in(group: Content) -> bool:
    return str(group.get("_target_")).startswith(("fedlocal.", "strategies."))


def _is_retired(key: str) -> bool:
    """Return whether an override's key is retired. With a plus, `reading` is the user's own key."""
    return key in _RETIRED_KEYS or (key.lstrip("+") in _RETIRED_KEYS and key.endswith("_"))


def _migrate_overrides(overrides: Iterable[str]) -> list[str]:
    """Return overrides with present targets, and without retired keys."""
    return [
        _TARGET.sub(lambda match: match[1] + translate_target(match[2]), override)
        for override in (_ADDED_WITH_PLUS.sub("", one) for one in overrides)
        if not _is_retired(override.partition("=")[0])
    ]


def _migrate_command(overrides: Iterable[str]) -> list[str]:
    """Return the overrides with which a stored run or sweep is composed again.

    An earlier form of a recipe becomes the present one. A run that has started keeps its settings.
    """
    return [
        re.sub(r"legacy/(\w+?)(_v5)?\b", r"\1", one) if "experiment=" in one else one
        for one in _migrate_overrides(overrides)
    ]


def drop_later_settings(
    settings: Content, stored: Content, version: str, typed_keys: Iterable[str]
) -> Content:
    """Return a job's settings without the defaults that fedlocal has gained since a stored run.

    `version` began that run, `stored` is its configuration, and the job's `typed_keys` stay.
    """
    if has_all_keys(version):
        return settings
    # A whole group that the run lacks is a change, as after an edit of a recipe.
    known = {*flatten(stored), *typed_keys, *(f"{group}._target_" for group in settings)}
    return {key: value for key, value in flatten(settings).items() if key in known}


def list_image_keys(config: Content, is_pretrained: bool) -> list[str]:
    """Return the keys that describe the images of a run from before `image_format.json`.

    If both that run and the present one use a pretrained network, it undoes the dataset's scaling.
    """
    is_undone = is_pretrained and config.get("model", {}).get("pretrained")
    scaling = [] if is_undone else ["dataset.normalize"]
    return ["model.pretrained", "model.image_size", "dataset.size", *scaling]


def _migrate_origin(origin: Content) -> Content:
    version = infer_writer_version(origin["versions"]["fedlocal"], origin["format"])
    config, rules = _migrate_config(origin, parse_release(version))
    settings = flatten(config)
    overrides = list[str]()
    for override in _migrate_command(origin["overrides"]):
        # A null that a sweep had resolved was stored as Python prints it.
        key, _, value = override.partition("=")
        is_null = value == "None" and settings.get(key.lstrip("+"), "") is None
        overrides.append(f"{key}=null" if is_null else override)
    return origin | {
        "overrides": overrides,
        "config": config,
        "versions": origin["versions"] | {"fedlocal": version},
        "superseded_rules": rules,
    }


def _keep_single_uploads(origin: Content) -> Content:
    """Up to 0.11, the nodes of Flower's engine sent each upload, so sums round differently."""
    added = {"fedlocal.flower.FlowerEngine": {"send_sums": False}}
    return origin | {"config": translate_targets(origin["config"], added)}


def _migrate_summary(summary: Content) -> Content:
    listed = summary.get("corrected_rules", ())
    summary = {key: value for key, value in summary.items() if key != "corrected_rules"}
    if "overrides" in summary:
        summary["overrides"] = _migrate_overrides(summary["overrides"])
    # `Result.save` stores labels as `config`.
    if "choices" not in summary:
        return summary
    stated = summary.get("versions", {}).get("fedlocal", "0.1.0")
    release = parse_release(infer_writer_version(stated, summary["format"]))
    config, rules = _migrate_config(summary, release)
    kept = [name for name in KEPT_UNLESS_LISTED if name not in (*listed, *rules)]
    rules += [name for name in kept if RULES[name].may_apply(flatten(config))]
    rules = [name for name in rules if name not in SHOWN_BY_DIGEST]
    return summary | {"config": config, "superseded_rules": rules}


def _migrate_record(record: Content) -> Content:
    settings = dict(record["settings"])
    listed = settings.pop("corrected_rules", "").split()
    rules = [name for name in KEPT_UNLESS_LISTED if name not in listed]
    if settings.pop("strategy.mixing.by_steps", "") == "True":
        rules.append("prototypes")
    is_method_by_epochs = "keeps_models" in settings and settings["batch_order"] == "'epoch'"
    if is_method_by_epochs and parse_release(record["version"]) < (0, 9):
        rules.append("loader_passes")
    return record | {"settings": settings, "superseded_rules": rules}


def _migrate_site_model(site: Content) -> Content:
    """Migrate the part of a configuration that a site keeps with its model, without a version."""
    return site | {"config": _migrate_config(site, (0, 10))[0]}


def _migrate_stored_conf(stored: Content) -> Content:
    """Migrate the text of each file in a sweep's copy of conf/."""
    files = dict[str, str]()
    for name, text in stored["files"].items():
        text = _TARGET.sub(lambda match: match[1] + translate_target(match[2]), text)
        for group, _, key in (one.partition(".") for one in _RETIRED_KEYS):
            if name.startswith(f"{group}/"):
                text = re.sub(rf"(?m)^ *{key}: .*\n", "", text)
        text += "".join(
            f"{one}\n" for one in _ADDED_LINES.get(name, ()) if one.split()[0] not in text
        )
        if name == "runtime/flower.yaml":
            text = re.sub(r"(?m)^timeout_seconds: 600\b", "timeout_seconds: null", text)
        files[name] = text
    return stored | {"files": files, "shares_hold_out": False}


def complete_first_snapshot(snapshot: Content, sweep_record: Path) -> Content:
    """Return a new copy of conf/. For a sweep from before 0.7, it has that sweep's defaults."""
    record = sweep_record.read_bytes() if sweep_record.is_file() else b""
    if not record or b"\nbatch_order:" in record:
        return snapshot
    text = snapshot["files"]["config.yaml"].replace("\nbatch_order: auto", "\nbatch_order: round")
    text = text.replace("\nstop_at_steps: null", "\nstop_at_steps: false")
    text = text.replace("${default_interval_by_cost:", "${ceil_div:")
    return snapshot | {"files": snapshot["files"] | {"config.yaml": text}, "shares_hold_out": False}


def restore_default_interval(formula: str, version: str) -> str:
    """Return the default of `evaluate.every` for a run that `version` began.

    Up to 0.11, the cost of the evaluations did not matter.
    """
    is_earlier = parse_release(version) < (0, 12)
    return formula.replace("_by_cost:", ":") if is_earlier else formula


def read_call_settings(folder: Path, load_record: Callable[[Path], Any]) -> Mapping[str, str]:
    """Return the recorded settings in a call's checkpoint folder; before 0.8, two known ones."""
    if (record := load_record(folder)) is not None:
        is_earlier = parse_release(record.version) < (0, 11)
        return ({_GRADIENTS: "1"} if is_earlier else {}) | record.settings
    return {"batch_order": "'round'", _GRADIENTS: "1"} if (folder / STATE).exists() else {}


STEPS = (
    # Format 1 has no checksum, and format 2 no number.
    ("origin", 3, lambda origin: {"sha256": None} | origin),
    ("origin", 7, _round_range_values),
    ("summary", 7, _round_range_values),
    *((kind, 8, _rename_variables) for kind in ("origin", "summary", "command")),
    ("origin", 8, _migrate_origin),
    ("summary", 8, _migrate_summary),
    ("record", 8, _migrate_record),
    ("command", 8, lambda command: command | {"overrides": _migrate_command(command["overrides"])}),
    ("site_model", 8, _migrate_site_model),
    ("stored_conf", 8, _migrate_stored_conf),
    ("origin", 9, _keep_single_uploads),
)
