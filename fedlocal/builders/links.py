"""Give a strategy the compressors that `uplink=` and `downlink=` choose, or refuse them.

A compressor reaches a strategy in one of two ways. The strategy's settings may refer to it, as in
`uplink: ${uplink}`; the composition adds this for a user's function with such an argument.
Otherwise it fills the slot, if the strategy has left that empty.
"""

from typing import Any

from omegaconf import DictConfig, OmegaConf

from fedlocal.builders.job import Job
from fedlocal.rounds.simulation import Simulation
from fedlocal.settings.compose import ComposedConfig
from fedlocal.settings.errors import ConfigError
from fedlocal.settings.known_keys import is_builtin_target
from fedlocal.settings.option_names import LINKS
from fedlocal.settings.targets import instantiate_group
from fedlocal.slots.component import walk_fields
from fedlocal.slots.compress import Identity, has_error_feedback
from fedlocal.slots.link_checks import name_compressor
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


def build_compressors(cfg: DictConfig, strategy: Strategy) -> dict[str, Any]:
    """Return the chosen compressors by slot; raise ValueError for one that would do nothing."""
    compressors = {}
    # A strategy that makes its link from the chosen one, as gossip does, keeps what it made.
    for slot in (one for one in LINKS if one not in cfg.strategy):
        if getattr(strategy, slot) == Identity():
            compressors[slot] = instantiate_group(slot, cfg[slot])
        elif not _is_passed(cfg, slot) and instantiate_group(slot, cfg[slot]) != Identity():
            raise ValueError(_explain_own_link(cfg, slot))
    return compressors


def name_own_links(cfg: DictConfig, strategy: Strategy) -> dict[str, str]:
    """Return by slot the names of a built strategy's compressors that are not the chosen ones."""
    names = dict[str, str]()
    for slot in LINKS:
        link = getattr(strategy, slot)
        if _is_passed(cfg, slot) and is_builtin_target(cfg.strategy._target_):
            continue
        chosen = instantiate_group(slot, cfg[slot])
        if _is_passed(cfg, slot):
            # A user's function may wrap its argument, or replace the error feedback around it.
            core = type(instantiate_group(slot, cfg[slot].get("compressor")) or chosen)
            is_own = not any(type(part) is core for part in walk_fields(link))
        else:
            is_own = chosen == Identity() or slot in cfg.strategy
        if is_own and not (link.lossless and chosen.lossless):
            names[slot] = name_compressor(link)
    return names


def check_stated_links(composed: ComposedConfig, job: Job, is_resumed: bool) -> None:
    """Refuse a stated compressor that a user's strategy ignores, and warn of an idle setting.

    A run that `is_resumed` keeps the compressors that it began with.

    Raises:
        ConfigError: The strategy has its own compressor in place of the stated one.
    """
    cfg, stated = composed.cfg, composed.notes.link_keys
    if not isinstance(sim := job.simulation, Simulation):
        return
    is_refusable = not (is_resumed or is_builtin_target(cfg.strategy._target_))
    for slot in LINKS:
        if is_refusable and slot in stated and slot in job.own_links:
            raise ConfigError(_explain_own_link(cfg, slot))
        link = getattr(sim.strategy, slot)
        is_off = f"{slot}.error_feedback" in stated and cfg[slot].get("error_feedback") is False
        if is_off and has_error_feedback(link) and not link.lossless:
            log.warning(
                "%s.error_feedback=false does nothing: error feedback is part of %s;"
                " strategy=local_sgd uses %s= as configured", slot, cfg.strategy._target_, slot,
            )  # fmt: skip


def _is_passed(cfg: DictConfig, slot: str) -> bool:
    """Return whether a setting of the strategy refers to the group `slot`."""
    return f"${{{slot}" in str(OmegaConf.to_container(cfg.strategy))


def _explain_own_link(cfg: DictConfig, slot: str) -> str:
    """Return the refusal of a compressor that the strategy does not use."""
    target = cfg.strategy._target_
    remedy = f"leave {slot}= out"
    if slot in cfg.strategy and not _is_passed(cfg, slot):
        remedy = f"leave out either {slot}= or strategy.{slot}"
    elif not is_builtin_target(target):
        remedy = (
            f"give {target} an argument `{slot}` and pass that to its Strategy, so that {slot}=NAME"
            f" replaces the argument's default, or {remedy}"
        )
    return f"{target} has its own {slot}, so {slot}= would do nothing; {remedy}"
