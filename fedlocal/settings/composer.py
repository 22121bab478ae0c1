"""Compose the settings of a run or a sweep from its overrides.

Hydra merges the files of the chosen options. The values of the other overrides are applied here,
with fedlocal's rules: settings per strategy, the partition of named clients, the keys of replaced
options, the defaults of a user's method, the end of the run, and its published results.
"""

import json
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from fractions import Fraction
from pathlib import Path
from typing import Any, NamedTuple

from hydra.errors import ConfigCompositionException
from omegaconf import DictConfig, OmegaConf, open_dict
from omegaconf.errors import ConfigAttributeError, ConfigKeyError, OmegaConfBaseException

from fedlocal.settings.aliases import respell_files_and_overrides
from fedlocal.settings.errors import explain_missing_multirun
from fedlocal.settings.hydra_state import imitate_job
from fedlocal.settings.known_keys import INTERVAL_KEY, is_builtin_target, shorten_interval
from fedlocal.settings.merging import UNUSED_CHOICE, ConfigFile, locate_option_files, merge_files
from fedlocal.settings.named_clients import CSV_TARGET, mark_data_derived_settings
from fedlocal.settings.option_files import OptionFiles
from fedlocal.settings.option_names import LINKS
from fedlocal.settings.overrides import (
    INTERVAL_OF_KEY,
    STORED_CONF_KEY,
    apply_override,
    convert_clock_units,
    delete_key,
    flatten_unresolved,
    has_key,
    is_hydra_override,
    list_overrides,
    override_key,
    parse_override,
    select_value,
)
from fedlocal.settings.per_strategy import (
    PER_STRATEGY,
    collect_strategy_settings,
    describe_unused_setting,
    drop_per_strategy_overrides,
    parse_strategy_setting,
    select_strategy_overrides,
)
from fedlocal.settings.protocol import record_paper_comparison
from fedlocal.settings.targets import locate_target
from fedlocal.settings.unused_settings import check_group_values
from fedlocal.settings.user_defaults import adopt_method_defaults
from fedlocal.utils.run_warnings import collect_warnings, get_logger, log_warning_once

log = get_logger(__name__)

# Datasets with a setting `client`.
_CLIENT_COLUMN_TARGETS = (CSV_TARGET, "fedlocal.data.huggingface", "fedlocal.data.instructions")
_NATURAL = "partition=natural"

# Groups in which a recipe's settings describe the paper's own component.
_RECIPE_GROUPS = ("dataset", "model", "partition", "augment", "period", "rate")


class Notes(NamedTuple):
    """The findings that a composition passes on to its job, which may run in another process.

    Attributes:
        warnings: The category of each warning, by its text.
        dropped: The experiment's keys that the chosen options lack, each with whether a sweep must
            look for a similar key.
        options: The text of each of the user's files, by its path in its config folder.
        link_keys: Those of the groups `uplink` and `downlink` and their keys that the user states.
    """

    warnings: dict[str, str]
    dropped: dict[str, bool]
    options: dict[str, str]
    link_keys: Sequence[str] = ()


def read_notes(hydra_config: Any) -> Notes:
    """Return the notes in the section `hydra` of a run's configuration."""
    warnings, *others = json.loads(hydra_config.runtime.notes)
    return Notes(warnings, dict(hydra_config.runtime.dropped_keys), *others)


class _Draft(NamedTuple):
    """Merged files with the values of the overrides.

    Attributes:
        cfg: The configuration.
        files: Its files, in the order in which they were merged.
        applied: The overrides that took effect, in the stored spelling.
        missing: The overrides that were left out, since the chosen options lack their keys.
        hidden: The nested choices of experiments that were left out.
    """

    cfg: DictConfig
    files: list[ConfigFile]
    applied: list[str]
    missing: list[str]
    hidden: tuple[str, ...]


def compose_run(overrides: Sequence[str], missing: list[str] | None = None) -> DictConfig:
    """Return the configuration of one run, with Hydra's own section.

    Args:
        overrides: The overrides of the run and of Hydra.
        missing: If given, it gets the overrides of nested keys that the chosen options lack, which
            are otherwise an error.
    """
    files = locate_option_files(overrides)
    for line in overrides:
        if parse_override(line).is_sweep_override():
            raise ValueError(explain_missing_multirun(line))
    with collect_warnings() as collected:
        draft, dropped = _compose_settings(overrides, files, missing)
        cfg = draft.cfg
        _take_earlier_interval(cfg, overrides, files)
        record_paper_comparison(cfg, lambda given: _compose_settings(given, files, None)[0].cfg)
        for warning in _list_warnings(draft, files, overrides):
            log_warning_once(log, warning)
    # The job reports an unknown unit, and the other jobs of its sweep run.
    with suppress(ValueError):
        convert_clock_units(cfg)
    options = {file.path: file.own_text for file in draft.files if file.own_text is not None}
    notes = [collected.messages, options, _list_stated_link_keys(draft)]
    with open_dict(cfg.hydra.runtime):
        # OmegaConf would resolve a reference that a text quotes.
        cfg.hydra.runtime.notes = json.dumps(notes).replace("$", r"\u0024")
        # Reports read this entry from the run's folder.
        cfg.hydra.runtime.dropped_keys = dropped
    return cfg


def _take_earlier_interval(cfg: DictConfig, overrides: Sequence[str], files: OptionFiles) -> None:
    """Let a job evaluate as often as the shorter ones that its sweep had first."""
    length = select_value(cfg, INTERVAL_OF_KEY)
    formula = "" if length is None else str(flatten_unresolved(cfg).get(INTERVAL_KEY))
    if "${rounds}" in formula and INTERVAL_KEY not in map(override_key, overrides):
        others = [one for one in overrides if override_key(one) not in ("rounds", "steps")]
        shorter, _ = _compose_settings([*others, *str(length).split()], files, [])
        rounds = select_value(shorter.cfg, "rounds"), select_value(cfg, "rounds")
        if all(type(one) is int and one > 0 for one in rounds):
            cfg.evaluate.every = shorten_interval(formula, Fraction(*rounds))


def compose_sweep(overrides: Sequence[str]) -> tuple[DictConfig, list[str]]:
    """Return a sweep's configuration without its swept keys, and the overrides of missing keys.

    With `strategy=fedavg,fedprox strategy.mu=0.1`, a key may exist in only some of the jobs.
    """
    files = locate_option_files(overrides)
    swept = [line for line in overrides if parse_override(line).is_sweep_override()]
    if line := next(filter(is_hydra_override, swept), None):
        raise ValueError(f"{line}: a sweep cannot vary the settings of Hydra")
    fixed = [line for line in drop_per_strategy_overrides(overrides) if line not in swept]
    draft = _merge_and_apply(files, fixed, optional=fixed)
    collect_strategy_settings(overrides, draft.cfg, [*files.list_entries("strategy")])
    _record_overrides(draft.cfg, overrides)
    return draft.cfg, draft.missing


def _compose_settings(
    overrides: Sequence[str], files: OptionFiles, missing: list[str] | None
) -> tuple[_Draft, dict[str, bool]]:
    """Return a run's configuration, and the keys of its experiment that it runs without."""
    plain = drop_per_strategy_overrides(overrides)
    first = _merge_and_apply(files, plain, optional=plain)
    strategy = first.cfg.hydra.runtime.choices.get("strategy")
    settings = collect_strategy_settings(overrides, first.cfg, [*files.list_entries("strategy")])
    own = sorted((one for one in settings if one.strategy == strategy), key=lambda one: one.key)
    typed_settings = [*map(parse_strategy_setting, overrides)]
    typed = [one.ordinary_override for one in own if one in typed_settings]
    recipe = [one.ordinary_override for one in own if one not in typed_settings]
    selected = select_strategy_overrides(overrides, strategy)
    plain = drop_per_strategy_overrides(selected)
    # A recipe's setting for a strategy may not fit an option that the user has chosen.
    chosen = {*map(override_key, plain)} - {"strategy"}
    optional = [one for one in recipe if one.partition(".")[0] in chosen]
    optional += [] if missing is None else [*plain, *typed]
    lines = [*plain, *(one.ordinary_override for one in own)]
    is_complete = not (own or first.missing)
    draft = first if is_complete else _merge_and_apply(files, lines, optional)
    if _names_clients(draft):
        natural = _merge_and_apply(files, [*lines, _NATURAL], optional=lines)
        # Giving a setting of another partition counts as choosing that partition.
        keys = {*natural.cfg.partition} - {"_target_", "_partial_", "min_size", "seed"}
        if not keys and natural.missing == draft.missing:
            draft = natural
            typed.append(_NATURAL)
    cfg = draft.cfg
    if missing is not None:
        missing += [one for one in draft.missing if one not in recipe]
    with open_dict(cfg):
        cfg.pop(PER_STRATEGY, None)
    _record_overrides(cfg, respell_files_and_overrides(cfg, [], [*selected, *typed]))
    # The keys that the command or a file sets, other than as a default.
    stated = [*map(override_key, draft.applied)]
    for file in draft.files:
        is_default = file.path.partition("/")[0] in ("config", "dataset", "partition")
        if file.own_text is not None or not is_default:
            stated += [*file.settings, *file.choices]
    mark_data_derived_settings(cfg, {re.split("[.@]", key)[0] for key in stated})
    dropped = [*draft.hidden, *(override_key(one) for one in draft.missing if one in recipe)]
    replaced = _drop_replaced_settings(cfg, draft.applied, draft.files)
    # The values in fedlocal's options are defaults too, as that of `lr` in inner=adam.
    authored = (one for one in draft.files if one.is_experiment or one.own_text is not None)
    stated = {*map(override_key, draft.applied), *(key for one in authored for key in one.settings)}
    adopt_method_defaults(cfg, stated)
    _pass_stated_links(cfg, _list_stated_link_keys(draft))
    _resolve_stop_at_steps(cfg, draft.files, [recipe, plain, typed])
    return draft, dict.fromkeys(dropped, True) | replaced


def _merge_and_apply(files: OptionFiles, overrides: list[str], optional: Sequence[str]) -> _Draft:
    """Merge the chosen options, and apply the values. Nested keys of `optional` may be missing."""
    choices = list[str]()
    for line in overrides:
        override = parse_override(line)
        # Hydra's plugins register groups that have no folder.
        is_group = "/" in override.key_or_group or files.is_group(override.key_or_group)
        if is_group and not isinstance(override.value(), dict):
            choices.append(line)
    try:
        merged = merge_files(files, choices)
    except ConfigCompositionException as error:
        unused = UNUSED_CHOICE.match(str(error))
        if not (lines := [one for one in optional if unused and override_key(one) == unused[2]]):
            raise
        draft = _merge_and_apply(files, [one for one in overrides if one not in lines], optional)
        return draft._replace(missing=[*lines, *draft.missing])
    cfg = merged.copy_config()
    respelled = respell_files_and_overrides(cfg, merged.files, overrides)
    missing = dict[str, str]()
    for given, line in zip(overrides, respelled, strict=True):
        try:
            if given not in choices:
                apply_override(cfg, line, respelled)
        except ConfigAttributeError, ConfigKeyError:
            if given not in optional or "." not in override_key(line) or is_hydra_override(line):
                raise
            missing[line] = given
        except OmegaConfBaseException as error:
            raise ValueError(f"{given}: {str(error).splitlines()[0]}") from error
    check_group_values(cfg)
    applied = [line for line in respelled if line not in missing]
    return _Draft(cfg, merged.files, applied, [*missing.values()], merged.hidden)


def _record_overrides(cfg: DictConfig, overrides: Sequence[str]) -> None:
    """Complete Hydra's section, which Hydra has filled in for the choices alone."""
    hydra = cfg.hydra
    task = [one for one in overrides if not is_hydra_override(one)]
    hydra.overrides.task, hydra.overrides.hydra = task, [*filter(is_hydra_override, overrides)]
    hydra.runtime.cwd = os.getcwd()
    form = hydra.job.config.override_dirname
    listed = sorted(one for one in task if override_key(one) not in form.exclude_keys)
    hydra.job.override_dirname = form.item_sep.join(listed).replace("=", form.kv_sep)
    with open_dict(hydra.job.env_set):
        hydra.job.env_set.update({name: os.environ[name] for name in hydra.job.env_copy})


def _names_clients(draft: _Draft) -> bool:
    """Return whether a typed client column or a folder of tables chooses the natural partition."""
    cfg = draft.cfg
    typed = {*map(override_key, draft.applied)}
    target = select_value(cfg, "dataset._target_")
    if "partition" in typed or target not in _CLIENT_COLUMN_TARGETS:
        return False
    with imitate_job(cfg):
        client, path = (select_value(cfg, f"dataset.{key}") for key in ("client", "path"))
    if "dataset.client" in typed and client not in ("", None):
        return True
    is_folder = target == CSV_TARGET and bool(path) and Path(str(path)).expanduser().is_dir()
    # The command line takes precedence over files.
    is_chosen = any("partition" in file.choices for file in draft.files if file.path != "config")
    return is_folder and ({"dataset", "dataset.path"} <= typed or not is_chosen)


def _list_stated_link_keys(draft: _Draft) -> list[str]:
    """Return the links and their keys that the command, an experiment or a user's file states."""
    files = [file for file in draft.files if file.is_experiment or file.own_text is not None]
    keys = [*map(override_key, draft.applied)]
    keys += [key for file in files for key in (*file.choices, *file.settings)]
    return [key for key in dict.fromkeys(keys) if key.partition(".")[0] in LINKS]


def _pass_stated_links(cfg: DictConfig, stated_keys: Sequence[str]) -> None:
    """Let a user's strategy function get each stated compressor for which it has an argument.

    The reference is a setting, so a stated `identity` is another run than the function's default.
    """
    target = select_value(cfg, "strategy._target_")
    slots = [slot for slot in LINKS if slot in stated_keys and not has_key(cfg, f"strategy.{slot}")]
    if not slots or target is None or is_builtin_target(target):
        return
    # It imports torch, which help and completion do not need.
    from fedlocal.settings.type_checks import is_method_class, list_accepted_keys

    # Building the run reports a target that cannot be imported.
    with suppress(ValueError):
        if not is_method_class(locate_target("strategy", target)):
            arguments = list_accepted_keys("strategy", cfg.strategy, [])
            for slot in (slot for slot in slots if slot in arguments):
                OmegaConf.update(cfg, f"strategy.{slot}", f"${{{slot}}}", force_add=True)


def _resolve_stop_at_steps(
    cfg: DictConfig, files: Sequence[ConfigFile], commands: Sequence[Sequence[str]]
) -> None:
    """Replace a null `stop_at_steps`: true if `steps` is stated, and no later layer has `rounds`.

    The layers are the files, and then the lists of overrides in `commands`. A stated `rounds` of
    the same layer is an upper limit, and one of an earlier layer is dropped. If neither is stated,
    the null stays until the run knows its period.
    """
    if cfg.get("stop_at_steps", False) is not None:
        return
    layers = [{**f.settings, "steps": None} if f.path == "config" else f.settings for f in files]
    layers += [{override_key(one): one.partition("=")[2] for one in each} for each in commands]
    steps = [at for at, layer in enumerate(layers) if layer.get("steps") is not None]
    rounds = {at: str(layer["rounds"]) for at, layer in enumerate(layers) if "rounds" in layer}
    derived = [at for at, text in rounds.items() if "${steps}" in text]
    stated = max(rounds) if rounds and max(rounds) not in derived else None
    if not steps and stated is None:
        return
    cfg.stop_at_steps = bool(steps) and (stated is None or stated <= steps[-1])
    if cfg.stop_at_steps and stated is not None and stated < steps[-1]:
        cfg.rounds = rounds[derived[-1]]


def _list_warnings(draft: _Draft, files: OptionFiles, overrides: Sequence[str]) -> Iterator[str]:
    """Yield the warnings on files and overrides that may not be what the user expects."""
    cfg = draft.cfg
    choices = cfg.hydra.runtime.choices
    for file in draft.files:
        group, _, name = file.path.rpartition("/")
        if file.own_text is not None and files.read_builtin(file.path) is not None:
            yield f"{group}={name} is {files.find_own(file.path) or 'your file'}, not fedlocal's"
        elif file.path in dict(files.stored):
            yield (
                f"conf/{file.path}.yaml has changed since the sweep in"
                f" {Path(select_value(cfg, STORED_CONF_KEY) or '').parent} began; its jobs use the"
                " earlier file. For the present file, run the sweep in a new folder"
            )
    for setting in filter(None, map(parse_strategy_setting, overrides)):
        if setting.strategy != choices.get("strategy"):
            yield describe_unused_setting(setting)
    base = "partition@partition.base"
    stated = {*map(override_key, list_overrides(cfg)), *(x for f in draft.files for x in f.choices)}
    is_iid = choices.get("partition") == "redundant" and base not in stated
    if is_iid and flatten_unresolved(cfg).get("partition.base._target_") == "partitions.iid":
        yield (
            "partition=redundant adds its copies to an IID split, since no base was chosen; to"
            " keep another partition, write for example partition=dirichlet redundancy=0.25, or"
            f" confirm the base with {base}=iid"
        )


def _drop_replaced_settings(
    cfg: DictConfig, overrides: Sequence[str], files: Sequence[ConfigFile]
) -> dict[str, bool]:
    """Remove the keys that a file has set for a replaced component, unless the new one takes them.

    For example, `model=cnn model._target_=mine.small` loses `model.padding` unless `small` takes
    it, and `model=logistic` runs without an experiment's `model.hidden`. Of a recipe's keys,
    another option gets only those that its own file has. A key stays if an override sets it, or if
    a setting refers to it.

    Returns:
        Such keys of experiments, each with whether a sweep must look for a similar key.
    """
    setters = {key: file for file in files for key in file.settings}
    option_keys = {key for file in files if not file.is_experiment for key in file.settings}
    dropped = dict[str, bool]()
    for file in reversed(files):
        if not (file.is_experiment or file.is_builtin_option) or file.path.endswith("/own"):
            continue
        options = _list_replaced_options(cfg, file, files) if file.is_experiment else []
        replaced = (*options, *_list_replaced_targets(cfg, file, files, overrides))
        # The last key goes first, so that its references do not keep the keys above it.
        for key in reversed([key for key in file.settings if setters[key] is file]):
            if not key.startswith(replaced) or not has_key(cfg, key):
                continue
            group = key.partition(".")[0]
            is_papers = file.is_recipe and group in _RECIPE_GROUPS
            part = rejected = _find_rejected_prefix(cfg, key)
            if is_papers and f"{group}." in options and "._" not in key:
                setting = ".".join(key.split(".")[:2])
                part = part if _has_part(option_keys, setting) else setting
            if part is None or f"${{{part}}}" in str(flatten_unresolved(cfg)):
                continue
            # The user's own file has set a part of it.
            owners = (one for name, one in setters.items() if _has_part([name], part))
            if not all(one.is_experiment or one.is_builtin_option for one in owners):
                continue
            is_typed = _is_set_by_override(part, overrides)
            if file.is_experiment and (rejected or not is_typed):
                dropped[part if is_papers else key] = is_typed or not is_papers
            if not is_typed:
                delete_key(cfg, part)
    return dropped


def _list_replaced_options(
    cfg: DictConfig, experiment: ConfigFile, files: Sequence[ConfigFile]
) -> list[str]:
    """Return the prefix, such as "model.", of each group whose option an experiment lacked."""
    earlier = files[: files.index(experiment) + 1]
    defaults = next(file.choices for file in files if file.path == "config")
    own = {
        key: name for file in earlier if file.is_experiment for key, name in file.choices.items()
    }
    # An option may choose those of other groups.
    paths = {f"{group}/{name}" for group, name in {**defaults, **own}.items()}
    implied = {key: name for one in files if one.path in paths for key, name in one.choices.items()}
    intended: Mapping[str, Any] = {**defaults, **implied, **own}
    return [
        f"{str(group).rpartition('@')[2]}."
        for group, name in cfg.hydra.runtime.choices.items()
        if intended.get(group) != name and not str(group).startswith("hydra/")
    ]


def _list_replaced_targets(
    cfg: DictConfig, file: ConfigFile, files: Sequence[ConfigFile], overrides: Sequence[str]
) -> list[str]:
    """Return the prefixes of the components whose `_target_` the user has set after a file."""
    later = (one for one in files[files.index(file) + 1 :] if not one.is_builtin_option)
    keys = [key for one in later for key in one.settings] + [*map(override_key, overrides)]
    keys += [f"{override_key(one)}._target_" for one in overrides if "{_target_" in one]
    return [
        key.removesuffix("_target_")
        for key in keys
        if key.endswith("._target_") and select_value(cfg, key) != file.settings.get(key)
    ]


def _has_part(keys: Any, part: str) -> bool:
    return any(f"{key}.".startswith(f"{part}.") for key in keys)


def _find_rejected_prefix(cfg: DictConfig, key: str) -> str | None:
    """Return a dotted key up to the first name that its component does not accept; or None.

    For "model.lora.rank", this is "model.lora" if the model's `_target_` takes no argument `lora`.
    """
    # It imports torch, which help and completion do not need.
    from fedlocal.settings.type_checks import list_accepted_keys

    group, *names = key.split(".")
    for name in names:
        if name.startswith("_"):
            return None
        try:
            if name not in list_accepted_keys(group, OmegaConf.select(cfg, group), [name]):
                return f"{group}.{name}"
        except ValueError, OmegaConfBaseException:
            # Building the run reports a target that is missing or cannot be imported.
            return None
        group = f"{group}.{name}"
    return None


def _is_set_by_override(key: str, overrides: Sequence[str]) -> bool:
    """Return whether any override sets the dotted `key`, directly or indirectly.

    For "model.lora", both `model.lora.rank=4` and `model={lora: ...}` count.
    """
    entry = re.compile(rf"[{{,]\s*{re.escape(key.rpartition('.')[2])}\s*:")
    return any(
        f"{typed}.".startswith(f"{key}.") or (key.startswith(f"{typed}.") and entry.search(one))
        for one, typed in zip(overrides, map(override_key, overrides), strict=True)
    )
