"""Keep a recipe's settings of one option from reaching the option that the user chose instead."""

from collections.abc import Callable

from omegaconf import DictConfig, open_dict

from fedlocal.config.baselines import override_key
from fedlocal.config.own_clients import overrides_of
from fedlocal.utils.published import PUBLISHED

_GROUPS = ("dataset", "model", "partition", "augment", "period", "rate")


def drop_foreign_settings(
    cfg: DictConfig, compose: Callable[[tuple[str, ...]], DictConfig]
) -> None:
    """Remove the recipe's settings that a typed option lacks, such as `norm` for `model=cnn`.

    Args:
        cfg: The configuration of a run; changed in place if it has a block `published`.
        compose: Returns the configuration of some overrides.
    """
    block = cfg.get(PUBLISHED)
    if not isinstance(block, DictConfig) or "sources" not in block or "recipe" not in block:
        return
    typed = {*map(override_key, overrides_of(cfg))}
    for group in _GROUPS:
        if group not in typed or not (option := cfg.hydra.runtime.choices.get(group)):
            continue
        stated = compose((f"experiment={block.recipe}",)).get(group) or {}
        offered = compose((f"{group}={option}",))[group].keys()
        with open_dict(cfg):
            for key in ({*stated} & {*cfg[group]}) - {*offered}:
                if f"{group}.{key}" not in typed:
                    del cfg[group][key]
