"""Fit the default length of a learning rate schedule to rounds of different lengths.

The defaults in conf/rate assume equal rounds. The fitted values are written to the configuration,
so a run stores them, and keeps them when it is extended.
"""

from bisect import bisect_left
from collections.abc import Callable
from typing import Any

from omegaconf import DictConfig, OmegaConf

from fedlocal.utils.flat_config import flatten

BY_STEPS_KEY = "rate.by_steps"
DECAY_STEPS_KEY = "rate.decay_steps"
DEFAULT_HORIZONS = {
    "rate.rounds": "${rounds}",
    "rate.rate.rounds": "${rounds}",
    "rate.at": ["${ceil_div:${rounds},2}", "${ceil_div:${mul:3,${rounds}},4}"],
    "rate.shift": "${mul:${H},${rounds}}",
}

# `Period.steps_in`: the local steps in a number of rounds, or None if they are unknown.
StepCounter = Callable[[int], Any]


def fit_default_horizon(cfg: DictConfig, steps_in: StepCounter) -> None:
    """Make the default horizon in `cfg.rate` follow the planned steps, if the rounds differ."""
    key = _find_default_horizon(cfg)
    if key is None or OmegaConf.select(cfg, BY_STEPS_KEY) is False or steps_in(1) is None:
        return
    rounds = count_planned_rounds(cfg, steps_in)
    if all(steps_in(count) == count * steps_in(1) for count in range(1, rounds + 1)):
        if key == "rate.shift" and cfg.stop_at_steps and cfg.rate.shift != steps_in(rounds):
            cfg.rate.shift = int(steps_in(rounds))
        return
    steps = int(steps_in(rounds))
    first_drop = bisect_left(range(rounds), steps / 2, key=steps_in)
    # Two drops in one round would count as one.
    second_drop = bisect_left(range(rounds), 3 * steps / 4, lo=first_drop + 1, key=steps_in)
    values = {"rate.at": [first_drop, second_drop], "rate.shift": steps}
    OmegaConf.update(cfg, key, values.get(key, rounds))
    OmegaConf.update(cfg, BY_STEPS_KEY, True, force_add=True)


def fit_horizon_to_steps(cfg: DictConfig) -> None:
    """Make a default horizon in `cfg.rate` span `steps`, if it can do without counting rounds."""
    key = _find_default_horizon(cfg)
    if key == "rate.shift":
        cfg.rate.shift = cfg.steps
    elif key not in (None, "rate.at"):
        OmegaConf.update(cfg, key, OmegaConf.select(cfg, key))
        if OmegaConf.select(cfg, DECAY_STEPS_KEY) is None:
            OmegaConf.update(cfg, DECAY_STEPS_KEY, cfg.steps, force_add=True)


def count_planned_rounds(cfg: DictConfig, steps_in: StepCounter) -> int:
    """Return the rounds of a run whose rounds have known lengths, also with `stop_at_steps`."""
    if not cfg.stop_at_steps:
        return cfg.rounds
    limit = cfg.steps if OmegaConf.is_interpolation(cfg, "rounds") else cfg.rounds
    return bisect_left(range(limit), cfg.steps, key=steps_in)


def has_default_interval(cfg: DictConfig) -> bool:
    """Return whether nothing has replaced the default of `evaluate.every`."""
    written: Any = OmegaConf.to_container(cfg.evaluate, resolve=False)
    return "default_interval:" in str(written.get("every"))


def _find_default_horizon(cfg: DictConfig) -> str | None:
    """Return the key of a built-in schedule's horizon; None if it has none, or a stated one."""
    if not isinstance(cfg.get("rate"), DictConfig):
        return None
    written = flatten({"rate": OmegaConf.to_container(cfg.rate, resolve=False)})
    targets = [str(value) for key, value in written.items() if key.endswith("._target_")]
    if not all(target.startswith("fedlocal.") for target in targets):
        return None
    for key, default in DEFAULT_HORIZONS.items():
        # `compose` adds a prefix to the names of resolvers.
        if str(written.get(key)).replace("${fedlocal.", "${") == str(default):
            return key
    return None
