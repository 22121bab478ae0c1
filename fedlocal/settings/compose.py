"""Compose a configuration from a list of overrides, without running the command."""

import pickle
import re
import sys
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, TextIO

from hydra.core.hydra_config import HydraConfig
from omegaconf import DictConfig, OmegaConf, open_dict

from fedlocal.settings.composer import Notes, compose_run, read_notes
from fedlocal.settings.errors import COMPOSITION_ERRORS, ConfigError, format_error_line
from fedlocal.settings.hydra_state import initialize_hydra_temporarily, qualify_resolvers
from fedlocal.settings.known_keys import MATCHED_JOBS, PUBLISHED_RECORD_KEY
from fedlocal.settings.named_clients import DATA_DERIVED_KEY, has_natural_partition
from fedlocal.settings.option_names import name_built_options
from fedlocal.settings.overrides import (
    PLACE_KEYS,
    STORED_RUN_KEY,
    drop_transient_overrides,
    is_under_any_key,
    override_key,
    quote_numeric_names,
)
from fedlocal.settings.per_strategy import drop_per_strategy_overrides
from fedlocal.settings.unused_settings import find_effective_settings, warn_of_unread_settings
from fedlocal.utils.flat_config import read_effective_setting_changes, to_effective_overrides
from fedlocal.utils.machine.systems import split_arguments
from fedlocal.utils.outputs import NOTICES
from fedlocal.utils.published import PUBLISHED
from fedlocal.utils.run_warnings import record_warnings
from fedlocal.utils.text import escape_control_characters, is_number


class ComposedConfig(NamedTuple):
    """A composed configuration and the input that it was composed from.

    Attributes:
        cfg: The configuration.
        overrides: The overrides of the run.
        choices: The chosen option of each config group.
        places: The overrides of Hydra that locate config files.
        notes: What else the composition has found.
    """

    cfg: DictConfig
    overrides: list[str]
    choices: dict[str, str]
    places: list[str]
    notes: Notes

    @property
    def is_resumed(self) -> bool:
        """True if `resume=` continues a stored run."""
        return STORED_RUN_KEY in map(override_key, self.places)


# The pickled configurations that another process has composed, by their line of overrides.
KNOWN_COMPOSITIONS = dict[str, bytes]()


def compose(line: str) -> ComposedConfig:
    """Compose a Hydra configuration from Python, as the `fedlocal` command line would.

    Hydra's global state is left unchanged.

    Args:
        line: Overrides as in a shell, for example "strategy=vrl_sgd K=4".

    Raises:
        ConfigError: The overrides are invalid.
    """
    # A server appends the resolved batch order for its nodes.
    known = line if line in KNOWN_COMPOSITIONS else re.sub(r" batch_order=\w+$", "", line)
    if known in KNOWN_COMPOSITIONS:
        composed = pickle.loads(KNOWN_COMPOSITIONS[known])
        for added in split_arguments(line.removeprefix(known)):
            composed.cfg.batch_order = added.partition("=")[2]
            composed.overrides.append(added)
        qualify_resolvers(composed.cfg)
        return composed
    composed = compose_overrides(split_arguments(line))
    record_warnings(composed.notes.warnings)
    print_dropped_keys(composed, sys.stderr)
    warn_of_unread_settings(composed.cfg, composed.overrides, composed.choices)
    return composed


def compose_overrides(overrides: Sequence[str]) -> ComposedConfig:
    """See `compose`, which also prints what a command would."""
    try:
        with initialize_hydra_temporarily():
            cfg = compose_run([*map(quote_numeric_names, overrides)])
    except COMPOSITION_ERRORS as error:
        raise ConfigError(format_error_line(error)) from error
    composed = read_composed_config(cfg, cfg.hydra)
    with open_dict(cfg):
        del cfg["hydra"]
    qualify_resolvers(cfg)
    return composed


def read_composed_config(cfg: DictConfig, hydra_config: Any) -> ComposedConfig:
    """Return a run's configuration with its input, which Hydra's section records."""
    given: Any = OmegaConf.to_container(hydra_config.overrides)
    chosen = hydra_config.runtime.choices.items()
    choices = {str(group): name for group, name in chosen if name and "hydra/" not in str(group)}
    places = [one for one in given["hydra"] if override_key(one) in PLACE_KEYS]
    return ComposedConfig(cfg, given["task"], choices, places, read_notes(hydra_config))


def print_dropped_keys(composed: ComposedConfig, file: TextIO | None = None) -> None:
    """Print the experiment's keys that a chosen option lacks: a line per group, once in a sweep."""
    by_group: dict[str, list[str]] = {}
    for key in sorted(composed.notes.dropped):
        by_group.setdefault(key.rpartition("@")[2].partition(".")[0], []).append(key)
    for group, keys in by_group.items():
        option = f"{group}={composed.choices.get(group)}"
        line = f"{option} runs without the experiment's {', '.join(keys)}, which it does not have"
        if NOTICES.is_new(line):
            print(escape_control_characters(line), file=file)


def is_inside_hydra_job() -> bool:
    """Return whether this process runs a Hydra job, as it does under the `fedlocal` command.

    Composing a configuration from Python with `compose` does not start such a job.
    """
    return HydraConfig.initialized()


def interpolate_overrides(overrides: Sequence[str], cfg: DictConfig) -> list[str]:
    """Return the overrides with each `${...}` reference replaced by its value in `cfg`.

    >>> cfg = OmegaConf.create({"K": 3, "x": None})
    >>> interpolate_overrides(["H=${K}", "name=run ${K}", "spill=${x}"], cfg)
    ['H=3', 'name=run 3', 'spill=null']
    """
    pairs = [one.partition("=") for one in overrides]
    if not any("${" in value for _, _, value in pairs):
        return [*overrides]
    settings: Any = OmegaConf.to_container(cfg, resolve=False)
    # Add the values to the settings so that references resolve; no setting has this name.
    whole: Any = OmegaConf.create(settings | {"given values": [value for _, _, value in pairs]})
    lines = []
    for (key, equals, written), value in zip(pairs, whole["given values"], strict=True):
        text = "null" if value is None else str(value)
        # A nested call of a resolver needs quotes, which would turn its number into a text.
        is_call = re.fullmatch(r"""(['"])\$\{\w+:.*\}\1""", written)
        lines.append(key + equals + (text[1:-1] if is_call and is_number(text[1:-1]) else text))
    return lines


def build_run_metadata(
    composed: ComposedConfig, own_links: Mapping[str, str] | None = None
) -> dict[str, Any]:
    """Return the metadata about a run's configuration that is saved in its output folder.

    `own_links` names the compressors that the built strategy has in place of the chosen ones.

    Returns:
        A dict with the run's `name`, `overrides`, config group `choices` and resolved `config`. The
        entry `used` maps overruled settings, such as `lr`, to the values in effect. If the
        experiment reproduces a paper, `published` holds the paper's results.
    """
    effective = find_effective_settings(composed.cfg)
    config: Any = OmegaConf.to_container(composed.cfg, resolve=True)
    config.pop(DATA_DERIVED_KEY, None)
    config["checkpoint"]["strict"] = True
    overrides = drop_transient_overrides(composed.overrides)
    published = config.pop(PUBLISHED_RECORD_KEY, None)
    used = to_effective_overrides(drop_per_strategy_overrides(overrides), effective)
    # These only say how the run is recorded.
    named = [x for x in used if not is_under_any_key(override_key(x), ("tracking", MATCHED_JOBS))]
    choices = name_built_options(composed.choices, config) | dict(own_links or {})
    if choices.get("partition") in ("dirichlet", "iid") and has_natural_partition(composed.cfg):
        # The data have replaced the default.
        choices = choices | {"partition": "natural"}
    return {
        "name": str(composed.cfg.name or ",".join(named) or "fedlocal"),
        "overrides": overrides,
        "choices": choices,
        "config": config,
        "used": effective,
    } | ({PUBLISHED: published} if published else {})


def build_config_for_trackers(run_metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's config for experiment trackers, with each group's chosen option as `name`.

    `run_metadata` is the run's saved metadata. Settings that had no effect, such as an overruled
    `lr`, are replaced by the values that the run used.

    >>> config = {"K": 2, "strategy": {"lr": 0.1}}
    >>> description = {"config": config, "choices": {"strategy": "fedavg"}}
    >>> build_config_for_trackers(description)
    {'K': 2, 'strategy': {'name': 'fedavg', 'lr': 0.1}}
    """
    config: dict[str, Any] = run_metadata["config"] | read_effective_setting_changes(run_metadata)
    groups = {key: name for key, name in run_metadata["choices"].items() if key in config}
    pairs = ((key, name, config[key]) for key, name in groups.items())
    return config | {
        key: {"name": name, **settings} for key, name, settings in pairs if settings is not None
    }
