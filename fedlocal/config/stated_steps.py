"""Decide, when a run is composed, whether `steps` or `rounds` ends it."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from omegaconf import DictConfig

from fedlocal.config.baselines import override_key
from fedlocal.config.per_strategy import drop_per_strategy_overrides, parse_strategy_setting
from fedlocal.config.replaced_options import ConfigFile, may_have_replaced_components

Layer = Mapping[str, Any]


def resolve_stop_at_steps(
    cfg: DictConfig,
    typed: Sequence[str],
    applied: Sequence[str],
    read_files: Callable[[], list[ConfigFile]],
) -> None:
    """Replace a null `stop_at_steps`: true if `steps` is stated, and no later layer has `rounds`.

    A stated `rounds` of the same layer is an upper limit, and one of an earlier layer is dropped.

    Args:
        cfg: The configuration of a run; changed in place.
        typed: The overrides of the command.
        applied: Those that it was composed from, with the `per_strategy` settings of its strategy.
        read_files: Returns its files, in the order in which they were merged.
    """
    if cfg.get("stop_at_steps", False) is not None:
        return
    plain = drop_per_strategy_overrides(typed)
    own = [one.ordinary_override for one in map(parse_strategy_setting, typed) if one]
    commands = [[one for one in applied if one not in (*plain, *own)], plain, own]
    layers: list[Layer] = [
        {override_key(one): one.partition("=")[2] for one in command if one in applied}
        for command in commands
    ]
    sources = cfg.hydra.runtime.config_sources
    has_own_files = any(one.provider == "command-line" for one in sources)
    if has_own_files or may_have_replaced_components(cfg, applied):
        layers[:0] = [
            {**file.settings, "steps": None} if file.path == "config" else file.settings
            for file in read_files()
        ]
    steps = [at for at, layer in enumerate(layers) if layer.get("steps") is not None]
    rounds = {at: str(layer["rounds"]) for at, layer in enumerate(layers) if "rounds" in layer}
    derived = [at for at, text in rounds.items() if "${steps}" in text]
    stated = max(rounds) if rounds and max(rounds) not in derived else None
    cfg.stop_at_steps = bool(steps) and (stated is None or stated <= steps[-1])
    if cfg.stop_at_steps and stated is not None and stated < steps[-1]:
        cfg.rounds = rounds[derived[-1]]
