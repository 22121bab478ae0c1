"""Look up the `_target_` of a config group, and instantiate the group."""

import sys
from collections.abc import Iterator, Mapping
from contextlib import nullcontext
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import find_spec
from itertools import accumulate
from pathlib import Path
from types import ModuleType
from typing import Any

from hydra.errors import InstantiationException
from hydra.utils import instantiate
from omegaconf import DictConfig, OmegaConf

from fedlocal.settings.errors import describe_user_code_error
from fedlocal.settings.user_modules import restore_outdated_modules, track_imports
from fedlocal.utils.checks import did_you_mean
from fedlocal.utils.imports import PACKAGES, find_shadowing_module, qualify_target, qualify_targets
from fedlocal.utils.machine.launchers import set_variables
from fedlocal.utils.run_warnings import collect_warnings, get_logger, record_warnings

log = get_logger(__name__)

# Largest number of names that a refusal lists.
MAX_LISTED_NAMES = 8
# The warnings of importing each module, which also concern later jobs that use the module.
_IMPORT_WARNINGS: dict[str, dict[str, str]] = {}
# A sweep imports a user's method before it forks its jobs. With this, the usual call of
# `torch.cuda.is_available()` at the top of a file does not take the GPU from them.
_KEEPS_FORK_USABLE = {"PYTORCH_NVML_BASED_CUDA_CHECK": "1"}


def instantiate_group(name: str, group: Any, **options: Any) -> Any:
    """Call Hydra's `instantiate(group, **options)` on the config node `group`.

    If instantiation fails, the node's `name`, such as "model", is added to the exception as a note.
    """
    packages = ("strategies", "partitions")
    if isinstance(group, DictConfig) and any(map(find_shadowing_module, packages)):
        group = qualify_targets(OmegaConf.to_container(group, resolve=True))
    try:
        return instantiate(group, **options)
    except InstantiationException as error:
        error.add_note(name)
        raise


def instantiate_optional(cfg: DictConfig, group: str) -> Any:
    """Instantiate a group with plain lists and dicts; return None if no option is chosen."""
    return instantiate_group(group, cfg.get(group), _convert_="all")


def build_callable(group_key: str, settings: Any) -> Any:
    """Return a `_target_` function with its keywords bound, or an instance of a class.

    Raises:
        ValueError: The class cannot be made from its keywords.
    """
    make = instantiate_group(group_key, settings, _convert_="all", _partial_=True)
    if not isinstance(locate_target(group_key, settings._target_), type):
        return make
    try:
        return make()
    except TypeError as error:
        raise ValueError(
            f"{group_key}._target_={settings._target_} cannot be instantiated: {error}"
        ) from error


def build_entries(cfg: DictConfig, group: str) -> dict[str, Any]:
    """Return the entries of a group such as `callbacks`: bound functions, or instances of classes.

    Raises:
        ValueError: The group is no mapping, or an entry cannot be instantiated.
    """
    entries = cfg.get(group) or {}
    if not isinstance(entries, Mapping):
        raise ValueError(f"{group} must have named entries, as in +{group}.NAME._target_=mine.Name")
    for name, part in entries.items():
        if not isinstance(part, DictConfig) or "_target_" not in part:
            raise ValueError(
                f"{group}.{name}={part} has no _target_; give +{group}.{name}._target_=FILE.NAME"
            )
    return {str(name): build_callable(f"{group}.{name}", part) for name, part in entries.items()}


def build_metrics(cfg: DictConfig) -> dict[str, Any]:
    """Return `build_entries` for the metrics."""
    # It imports torch, which help and completion do not need.
    from fedlocal.rounds.evaluations.extra_metrics import ModelMetric

    metrics = build_entries(cfg, "metrics")
    for name, metric in metrics.items():
        # Binding its keywords has made a decorated function a plain one.
        if isinstance(target := getattr(metric, "func", None), ModelMetric):
            metrics[name] = ModelMetric(metric, target.higher_is_better)
    return metrics


def locate_target(group_key: str, path: str, key: str = "_target_") -> Any:
    """Import and return the function or class that a dotted path in the configuration names.

    Args:
        group_key: The config group that holds the path, such as "model", for error messages.
        path: For example "mine.Net".
        key: The key of the path in that group, for error messages.

    Raises:
        ValueError: No such module, nothing of that name in it, or a module that fails on import.

    >>> locate_target("model", "fractions.Fraction")
    <class 'fractions.Fraction'>
    """
    setting = f"{group_key}.{key}={path}"
    first, *names = qualify_target(str(path)).split(".")
    target: Any = _import_target_module(setting, first)
    for name in names:
        module = f"{target.__name__}.{name}" if hasattr(target, "__path__") else ""
        if module and not hasattr(target, name) and find_spec(module):
            _import_target_module(setting, module)
        if not hasattr(target, name):
            raise ValueError(f"{setting}: {_explain_missing_name(target, name)}")
        target = getattr(target, name)
    if not callable(target):
        raise ValueError(f"{setting} is {target!r}, which cannot be called")
    for prefix in accumulate([first, *names], "{}.{}".format):
        record_warnings(_IMPORT_WARNINGS.get(prefix, {}))
    return target


def _import_target_module(setting: str, module: str) -> ModuleType:
    """Import a module; on failure raise a ValueError that quotes the setting `setting`."""
    package = module.partition(".")[0]
    is_builtin = package == "fedlocal" or (
        package in PACKAGES and find_shadowing_module(package) is None
    )
    try:
        with nullcontext() if is_builtin or module in sys.modules else track_imports(module):
            with collect_warnings() as collected, set_variables(_KEEPS_FORK_USABLE):
                if module not in sys.modules:
                    _IMPORT_WARNINGS[module] = collected.messages
                return import_module(module)
    except Exception as error:
        reason = describe_user_code_error(error) or str(error).partition("\n")[0]
        if restore_outdated_modules(module):
            imported = _import_target_module(setting, module)
            log.warning(
                "%s imports the data's files, but cannot be imported again: %s; the job"
                " uses the earlier import, which sees an earlier job's data. Let the file run more"
                " than once in a process",
                setting,
                reason,
            )
            return imported
        if isinstance(error, ModuleNotFoundError) and error.name == module:
            reason = (
                f"there is no module {module} in {Path.cwd()}, the working directory, nor among"
                " the installed packages"
            )
            if setting.endswith(f"={module}"):
                reason += f"; for a name defined in FILE.py, write FILE.{module}"
            elif PathFinder.find_spec(module, [str(Path.cwd())]):
                reason = f"Python does not search {Path.cwd()}; add this folder to PYTHONPATH"
        raise ValueError(f"{setting} cannot be imported: {reason}") from error


def _explain_missing_name(owner: Any, name: str) -> str:
    """Return the error message for an attribute `name` that the module or class `owner` lacks.

    For a module, the message lists names that it does define, and suggests a similar one.
    """
    owner_name = getattr(owner, "__name__", repr(owner))
    # The file shows whether a package of the same name hides the user's own.
    file = f" ({owner.__file__})" if hasattr(owner, "__file__") else ""
    members = vars(owner).items() if isinstance(owner, ModuleType) else ()
    own = (key for key, value in members if getattr(value, "__module__", None) == owner_name)
    # fedlocal imports its public names lazily.
    defined = sorted(owner.__all__ if owner_name == "fedlocal" else own)
    listing = f"; it has {', '.join(defined[:MAX_LISTED_NAMES])}" if defined else ""
    return f"{owner_name}{file} has no {name}{did_you_mean(name, defined)}{listing}"


def list_targets(settings: Any) -> Iterator[str]:
    """Yield every `_target_` in nested mappings and lists."""
    if isinstance(settings, Mapping):
        if isinstance(target := settings.get("_target_"), str):
            yield qualify_target(target)
        settings = [*settings.values()]
    if isinstance(settings, list):
        for part in settings:
            yield from list_targets(part)
