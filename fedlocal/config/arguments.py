"""Check and normalize the overrides of a command or sweep job before Hydra parses them."""

import json
import re
from collections.abc import Iterable, Sequence
from importlib.resources import files
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException

from fedlocal.config.known_keys import read_top_level_names
from fedlocal.config.nesting import check_override_depth
from fedlocal.config.setting_synonyms import find_setting_hint
from fedlocal.config.user_options import BUILTIN_PROVIDERS
from fedlocal.utils.escaping import is_number

# Settings whose values are names or paths, for every option of their group.
STRING_KEYS = re.compile(
    r"name|\+{0,2}(spill|model\.initial_weights|dataset\.(path|preparation|root|test)"
    r"|dataset\.(repo|revision|subset)"
    r"|clock\.(law\.)?path"
    r"|tracking\.(\w+\.)?(entity|experiment|name|project|uri)"
    r"|hydra\.job\.name|hydra\.run\.dir|hydra\.sweep\.(sub)?dir)"
)
MULTIRUN = {"-m", "--multirun", "hydra.mode=MULTIRUN"}
# Keys of the group dataset that any loader may be given, with their types.
SHARED_DATASET_KEYS = {
    **dict.fromkeys(("limit", "train_limit", "folds", "fold"), int | None),
    "held_out": str | int | None,
    "public_examples": int | None,
    "stream": bool | None,
    "workers": int,
}
# Keys of the group model that apply to any model, unless its function takes them itself.
SHARED_MODEL_KEYS = {
    "frozen_dtype": str | None,
    "gradient_checkpointing": bool,
    "forward": str | None,
    "adapter_only": bool,
}
# Keys of the group rate that fedlocal applies to any schedule, unless its target takes them itself.
SHARED_RATE_KEYS = {
    "warmup_steps": int | None,
    "warmup_first": float,
    "warmup_by_round": bool,
    "by_steps": bool,
    "decay_steps": int | None,
}
# Groups that may have several options in a run.
MULTI_OPTION_GROUPS = ("metrics", "experiment")
# Quotes and brackets, whose commas separate no values of a sweep.
QUOTED_OR_BRACKETED = re.compile(r"""'[^']*'|"[^"]*"|\[[^][]*]|{[^{}]*}""")
SWEEP = re.compile(r"(choice|range|interval|glob|tag|sort|shuffle)\(|.*,", re.DOTALL)


def quote_numeric_names(argument: str) -> str:
    """Quote an override's value if it is a name or a path that looks like a number.

    Hydra would otherwise read the folder 2026_12_21 as 20261221.

    >>> quote_numeric_names("hydra.run.dir=2026_12_21")
    "hydra.run.dir='2026_12_21'"
    >>> quote_numeric_names("dataset.path=1e3,data/b")
    "dataset.path='1e3',data/b"
    >>> quote_numeric_names("steps=10_000")
    'steps=10_000'
    """
    key, equals, value = argument.partition("=")
    if not STRING_KEYS.fullmatch(key) or re.search(r"""['"([{]""", value):
        return argument
    return key + equals + ",".join(f"'{x}'" if is_number(x) else x for x in value.split(","))


def check_argument_syntax(arguments: Sequence[str]) -> None:
    """Reject common mistakes in the syntax of command-line overrides.

    Raises:
        ValueError: A setting is written as a flag (`--lr=0.1`), a sweep over options as a list
            (`strategy=[a,b]`), or a value is nested too deeply. For the first two mistakes, the
            message gives the right form.
    """
    keys, groups = read_top_level_names()
    for one in arguments:
        check_override_depth(one)
        key, _, value = one.partition("=")
        name = key.lstrip("-")
        if name != key and name.partition(".")[0] in (*keys, *groups):
            raise ValueError(f"there is no flag {key}; write {name}={value or '...'}")
        if key.startswith("--") and (hint := find_setting_hint(name)):
            raise ValueError(f"there is no flag {key} ({hint})")
        if key in groups and key not in MULTI_OPTION_GROUPS and re.fullmatch(r"\[.+,.+]", value):
            raise ValueError(
                f"{one} is a single run with a list of options; for one run per option, use -m"
                f" {key}={value[1:-1]}"
            )


def build_searchpath_override(sources: Iterable[Any]) -> list[str]:
    """Return the `hydra.searchpath` override for the user's config folders; [] without any.

    Args:
        sources: Hydra's sources of a configuration.
    """
    places = [
        f"file://{Path(one['path']).absolute()}"
        if one["schema"] == "file"
        else f"{one['schema']}://{one['path']}"
        for one in sources
        if one["provider"] not in BUILTIN_PROVIDERS
    ]
    return [f"hydra.searchpath=[{','.join(map(quote_for_hydra, places))}]"] if places else []


def quote_for_hydra(path: Path | str) -> str:
    """Return a path quoted for Hydra's grammar, in which many characters are special."""
    # A backslash is special only before a quote, which includes the closing one.
    escaped = re.sub(r"\\+(?='|$)", r"\g<0>\g<0>", str(path)).replace("'", "\\'")
    return f"'{escaped}'"


def format_override_value(value: Any) -> str:
    """Return a value as it is written in an override.

    >>> print(*map(format_override_value, ["mine.Net", "a,b", "1", [{"a": None}, 0.5]]))
    mine.Net 'a,b' '1' [{a:null},0.5]
    """
    if isinstance(value, list):
        return f"[{','.join(map(format_override_value, value))}]"
    if isinstance(value, dict):
        entries = (f"{key}:{format_override_value(each)}" for key, each in value.items())
        return "{" + ",".join(entries) + "}"
    if not isinstance(value, str):
        return json.dumps(value).replace("Infinity", "inf")
    is_word = re.fullmatch(r"(?!(null|true|false|inf|nan)$)[a-z_][\w.]*", value, re.IGNORECASE)
    return value if is_word else quote_for_hydra(value)


def force_add_generic_keys(arguments: Sequence[str]) -> list[str]:
    """Prefix with ++ the keys that every dataset or model accepts, so that Hydra adds them.

    `dataset=own` also accepts `dataset.seed`.

    >>> force_add_generic_keys(["dataset=mnist", "dataset.limit=1000"])
    ['dataset=mnist', '++dataset.limit=1000']
    """
    keys = tuple(f"dataset.{key}=" for key in SHARED_DATASET_KEYS)
    keys += tuple(f"model.{key}=" for key in SHARED_MODEL_KEYS)
    if any(one.startswith("dataset=") and _has_custom_option(one) for one in arguments):
        keys += ("dataset.seed=",)
    return [f"++{one}" if one.startswith(keys) else one for one in arguments]


def add_multirun_flag_for_baselines(arguments: Sequence[str]) -> list[str]:
    """Return the command's arguments, with `-m` added if they contain `baselines=true`.

    The centralized and local-only baselines run as further jobs, which needs Hydra's multirun mode.

    Raises:
        ValueError: Baselines are requested in a hyperparameter search.
    """
    if not any(one.lower() == "baselines=true" for one in arguments):
        return [*arguments]
    if any(one.startswith("hydra/sweeper=") and one != "hydra/sweeper=grid" for one in arguments):
        raise ValueError(
            "baselines=true adds jobs to a grid, and not to a search; run the baselines separately"
        )
    return [*arguments] if MULTIRUN & {*arguments} else ["-m", *arguments]


def defer_key_lookup_to_jobs(arguments: Sequence[str]) -> list[str]:
    """Wrap nested overrides in `choice()`, so Hydra checks them per job in a sweep over groups.

    In a grid over `strategy`, for example, Hydra would reject `strategy.mu=0.1` because the default
    strategy has no `mu`. It exempts swept keys, even those with a single value. The arguments of
    other commands are returned unchanged.

    Raises:
        ValueError: A search varies a config group whose `_target_` is overridden as well.

    >>> words = ["-m", "strategy=fedprox,fednova", "strategy.mu=0.1", "model.name='7'"]
    >>> defer_key_lookup_to_jobs(words)
    ['-m', 'strategy=fedprox,fednova', 'strategy.mu=choice(0.1)', "model.name='7'"]
    """
    # Another sweeper would search over the choices.
    is_grid = MULTIRUN & {*arguments} and not any("hydra/sweeper=" in one for one in arguments)
    swept_keys = {one.partition("=")[0] for one in arguments if _is_sweep_override(one)}
    groups = swept_keys & {*read_top_level_names()[1]}
    if not groups or not is_grid:
        if target := next((one for one in arguments if parse_target_group(one) in groups), None):
            group = parse_target_group(target)
            raise ValueError(
                f"{target} would replace every {group} of this search;"
                f" search over {group}=own alone"
            )
        return [*arguments]
    return [_wrap_in_choice(one) for one in arguments]


def _wrap_in_choice(argument: str) -> str:
    """Rewrite `group.key=value` as `group.key=choice(value)`, if that preserves the value."""
    key, _, value = argument.partition("=")
    is_nested = re.fullmatch(r"(?!hydra\.)\w+(\.\w+)+", key)
    # A choice takes no null, and loses quotes; these are looked for in the default options, too.
    must_stay = value.lower() in ("", "null") or "'" in value or '"' in value
    return (
        f"{key}=choice({value})"
        if is_nested and not must_stay and not _is_sweep_override(argument)
        else argument
    )


def _is_sweep_override(argument: str) -> bool:
    """Return whether an override lists several values or calls a sweep function like `range`."""
    value = argument.partition("=")[2]
    while value != (shorter := QUOTED_OR_BRACKETED.sub("", value)):
        value = shorter
    return SWEEP.match(value) is not None


def drop_target_from_builtin_jobs(jobs: Sequence[list[str]]) -> list[list[str]]:
    """Return a sweep's jobs with a user's `_target_` removed from those with built-in options.

    If a config group is swept, only its option `own`, the placeholder for user code, keeps the
    `_target_` override. Otherwise the same object would run under several names.

    Raises:
        ValueError: A swept group has a `_target_` override, but no job chooses `own`.

    >>> target = "loss._target_=mine.f"
    >>> drop_target_from_builtin_jobs([["loss=mse", target], ["loss=own", target]])
    [['loss=mse'], ['loss=own', 'loss._target_=mine.f']]
    """
    overrides = dict.fromkeys(one for job in jobs for one in job)
    targets = {
        one: group
        for one in overrides
        if (group := parse_target_group(one)) in read_top_level_names()[1]
    }
    chosen = {
        group: {_get_chosen_option(job, group) for job in jobs} for group in {*targets.values()}
    }
    varied = {group for group, options in chosen.items() if len(options) > 1}
    if not varied:
        return [*jobs]
    routed_jobs = list[list[str]]()
    seen = set[tuple[str, ...]]()
    for job in jobs:
        builtin_groups = {
            group for group in varied if not _has_custom_option(_get_chosen_option(job, group))
        }
        remaining = [one for one in job if targets.get(one) not in builtin_groups]
        # Several targets of `own` would repeat the other options.
        if remaining == job or (*remaining,) not in seen:
            routed_jobs.append(remaining)
            seen.add((*remaining,))
    for target, group in targets.items():
        if group in varied and not any(map(_has_custom_option, chosen[group])):
            options = ",".join(sorted(chosen[group]))
            has_own = files("fedlocal.conf").joinpath(group, "own.yaml").is_file()
            advice = f"{group}={options},own" if has_own else "a separate run"
            raise ValueError(
                f"{target} would replace each of {group}={options}; give it to {advice}"
            )
    return routed_jobs


def _get_chosen_option(job: Sequence[str], group: str) -> str:
    """Return the option that a job's overrides choose for a group; "" if they choose none."""
    return next((one.partition("=")[2] for one in job if one.startswith(f"{group}=")), "")


def _has_custom_option(option: str) -> bool:
    """Return whether a choice is or includes `own`, the option for a user-defined `_target_`."""
    # A run may have several metrics, as a list.
    return "own" in re.findall(r"\w+", option)


def parse_target_group(argument: str) -> str:
    """Return the config group of a `GROUP._target_=...` override; "" for any other argument."""
    found = re.match(r"\+{0,2}(\w+)(\.own)?\._target_=", argument)
    return found[1] if found else ""


def select_value(cfg: DictConfig, key: str) -> Any:
    """Return a dotted key's plain value; None if it is missing, or refers to an unknown one."""
    try:
        value = OmegaConf.select(cfg, key)
        return OmegaConf.to_container(value, resolve=True) if OmegaConf.is_config(value) else value
    except OmegaConfBaseException:
        return None
