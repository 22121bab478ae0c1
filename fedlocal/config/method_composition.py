"""Compose a configuration with the `per_strategy` settings of its strategy."""

from collections.abc import Callable, Collection, Sequence
from typing import Any

from omegaconf import DictConfig, OmegaConf, open_dict

from fedlocal.config.baselines import override_key
from fedlocal.config.missing_keys import (
    ComposeFunction,
    compose_skipping_unknown_keys,
    record_dropped_experiment_keys,
    record_skipped_overrides,
)
from fedlocal.config.natural_partition import get_unresolved_job_overrides
from fedlocal.config.per_strategy import (
    PER_STRATEGY,
    collect_strategy_settings,
    describe_unused_setting,
    drop_per_strategy_overrides,
    parse_strategy_setting,
    select_strategy_overrides,
)
from fedlocal.utils.run_warnings import get_logger, log_warning_once

log = get_logger(__name__)


def compose_with_strategy_overrides(
    compose_config: ComposeFunction,
    overrides: Sequence[str],
    list_strategies: Callable[[], Collection[str]],
    is_sweep: bool = False,
) -> DictConfig:
    """Compose a configuration, applying `per_strategy.NAME.KEY=VALUE` if its strategy is NAME.

    Args:
        compose_config: Composes a configuration from ordinary Hydra overrides.
        overrides: The command-line overrides, including those with `per_strategy`.
        list_strategies: Returns the valid strategy names.
        is_sweep: Whether this is the configuration of a whole sweep, which only checks the settings
            and passes them on to its jobs.
    """
    ordinary = drop_per_strategy_overrides(overrides)
    cfg = compose_config(ordinary)
    if ordinary == [*overrides] and PER_STRATEGY not in cfg.keys():
        return cfg
    unresolved: Any = OmegaConf.to_container(cfg, resolve=False)
    settings = collect_strategy_settings(
        overrides, unresolved.get(PER_STRATEGY, {}), list_strategies()
    )
    if is_sweep:
        return _record_command_line_overrides(cfg, overrides)
    strategy = cfg.hydra.runtime.choices.get("strategy")
    for setting in filter(None, map(parse_strategy_setting, overrides)):
        if setting.strategy != strategy:
            log_warning_once(log, describe_unused_setting(setting))
    strategy_settings = sorted(
        (one for one in settings if one.strategy == strategy), key=lambda one: one.key
    )
    selected = select_strategy_overrides(overrides, strategy)
    command_settings = [*map(parse_strategy_setting, overrides)]
    recipe_overrides = [
        one.ordinary_override for one in strategy_settings if one not in command_settings
    ]
    if strategy_settings:
        replaced = {*map(override_key, ordinary)} - {"strategy"}
        optional = [one for one in recipe_overrides if one.partition(".")[0] in replaced]
        applied = [
            *drop_per_strategy_overrides(selected),
            *(one.ordinary_override for one in strategy_settings),
        ]
        cfg, missing = compose_skipping_unknown_keys(compose_config, applied, optional)
        record_dropped_experiment_keys(cfg, map(override_key, missing))
    with open_dict(cfg):
        cfg.pop(PER_STRATEGY, None)
    return _record_command_line_overrides(cfg, selected, recipe_overrides)


def _record_command_line_overrides(
    cfg: DictConfig, overrides: Sequence[str], recipe_overrides: Collection[str] = ()
) -> DictConfig:
    """Correct `cfg.hydra.overrides.task` to show the user's `per_strategy` overrides; return `cfg`.

    Args:
        cfg: The composed configuration; changed in place.
        overrides: The command-line overrides. Those with `per_strategy` were withheld from Hydra,
            and are inserted into its record.
        recipe_overrides: Overrides generated from an experiment file's `per_strategy` block. The
            user did not give them, so they are removed from the record.
    """
    recorded = [one for one in get_unresolved_job_overrides(cfg) if one not in recipe_overrides]
    return record_skipped_overrides(
        cfg, recorded, overrides, [*filter(parse_strategy_setting, overrides)]
    )
