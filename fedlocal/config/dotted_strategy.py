"""`strategy=module.Name`: an option that names the user's class or function, and has no file."""

import re
from collections.abc import Sequence

# A module, and a name in it.
DOTTED_NAME = re.compile(r"(?!\d)\w+(\.(?!\d)\w+)+")


def parse_strategy_import_path(config_path: str) -> str | None:
    """Return "module.Name" for a Hydra config path "strategy/module.Name"; otherwise None.

    Users may name their own class or function as `strategy=module.Name`, without a YAML file.

    >>> [
    ...     parse_strategy_import_path(one)
    ...     for one in ("strategy/mine.Mine", "strategy/a.yaml", "model/a.B")
    ... ]
    ['mine.Mine', None, None]
    """
    group, _, option = config_path.partition("/")
    is_dotted = DOTTED_NAME.fullmatch(option) and not option.endswith((".yaml", ".yml", ".py"))
    return option if group == "strategy" and is_dotted else None


def force_add_custom_strategy_keys(overrides: Sequence[str]) -> list[str]:
    """Prefix `strategy.*` overrides with ++ if the strategy is given as `strategy=module.Name`.

    No YAML file declares the keys of such a strategy, so Hydra would otherwise reject them.

    >>> overrides = ["strategy=mine.Mine", "strategy.mu=1", "+strategy.lr=1", "K=2"]
    >>> force_add_custom_strategy_keys(overrides)
    ['strategy=mine.Mine', '++strategy.mu=1', '++strategy.lr=1', 'K=2']
    """
    chosen = [one.partition("=")[2] for one in overrides if one.startswith("strategy=")]
    if not any(
        parse_strategy_import_path(f"strategy/{one}") for one in "".join(chosen[-1:]).split(",")
    ):
        return [*overrides]
    return [re.sub(r"^\+?(?=strategy\.)", "++", one) for one in overrides]
