"""Warn that `partition=redundant` has an IID base, unlike the default partition."""

from collections.abc import Callable, Collection

from omegaconf import DictConfig, OmegaConf

from fedlocal.utils.run_warnings import get_logger, log_warning_once

log = get_logger(__name__)


def warn_of_default_base(
    cfg: DictConfig, list_chosen_groups: Callable[[], Collection[str]]
) -> None:
    """Warn if the run has `partition=redundant`, and nobody has chosen its base.

    Args:
        cfg: The configuration of a run, with Hydra's section.
        list_chosen_groups: Returns the groups whose options an override or a file has chosen.
    """
    if (
        cfg.hydra.runtime.choices.get("partition") == "redundant"
        and OmegaConf.select(cfg, "partition.base._target_") == "partitions.iid"
        and "partition@partition.base" not in list_chosen_groups()
    ):
        log_warning_once(
            log,
            "partition=redundant adds its copies to an IID split, since no base was chosen; to"
            " keep another partition, write for example partition=dirichlet redundancy=0.25, or"
            " confirm the base with partition@partition.base=iid",
        )
