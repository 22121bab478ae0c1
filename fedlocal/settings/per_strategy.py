"""`+per_strategy.NAME.KEY=VALUE`: settings that apply only to the runs of one strategy.

Composition turns each setting of the run's own strategy into the ordinary override `KEY=VALUE`. A
run stores both forms of a typed setting, and reports learn from the first form which keys belong to
the method. A recipe's settings are not stored as overrides; reports read their resolved values.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from omegaconf import DictConfig, OmegaConf

from fedlocal.settings.known_keys import DOTTED_NAME, read_top_level_names
from fedlocal.settings.option_files import list_installed_files
from fedlocal.settings.overrides import format_override_value, override_key
from fedlocal.utils.checks import did_you_mean
from fedlocal.utils.flat_config import flatten
from fedlocal.utils.spelling import to_stored_spelling

PER_STRATEGY = "per_strategy"
_OVERRIDE = re.compile(rf"\+{{0,2}}{PER_STRATEGY}\.([\w-]+)\.([^=]+)=(.*)", re.DOTALL)
# Keys that decide which settings apply, or that concern the sweep as a whole.
_SWEEP_WIDE_KEYS = re.compile(
    rf"(strategy|experiment|baselines|tune|tune_seeds|(hydra|{PER_STRATEGY})([./].*)?)"
)


class StrategySetting(NamedTuple):
    """A setting that applies only to one strategy: `+per_strategy.STRATEGY.KEY=VALUE`.

    Attributes:
        strategy: The option of the group `strategy`.
        key: The dotted key of the setting.
        value: The value, written as in an override.
    """

    strategy: str
    key: str
    value: str

    @property
    def override(self) -> str:
        """The setting as written on the command line, with its `+per_strategy` prefix."""
        return f"+{PER_STRATEGY}.{self.strategy}.{self.key}={self.value}"

    @property
    def ordinary_override(self) -> str:
        """The ordinary override that gives a run this setting."""
        return f"{self.key}={self.value}"


def parse_strategy_setting(override: str) -> StrategySetting | None:
    """Parse an override `+per_strategy.STRATEGY.KEY=VALUE`; return None for any other override.

    >>> parse_strategy_setting("+per_strategy.fedprox.strategy.mu=0.01")
    StrategySetting(strategy='fedprox', key='strategy.mu', value='0.01')
    """
    if (found := _OVERRIDE.fullmatch(override)) is None:
        return None
    return StrategySetting(*_split_strategy_and_key(found[1], found[2]), found[3])


def get_setting_key(override: str) -> str:
    """Return the key that an override sets, also for one strategy; it may lack its value."""
    setting = parse_strategy_setting(override if "=" in override else f"{override}=")
    return to_stored_spelling(setting.key if setting else override_key(override))


def _split_strategy_and_key(first: str, rest: str) -> tuple[str, str]:
    """Split the dotted path `first.rest` after `per_strategy.` into a strategy and a key.

    A user's strategy, such as `module.Class`, has dots itself; it ends at a top-level key.

    >>> _split_strategy_and_key("mine", "Mine.strategy.mu")
    ('mine.Mine', 'strategy.mu')
    >>> _split_strategy_and_key("fedavg", "variable.lr")
    ('fedavg', 'variable.lr')
    """
    parts = rest.split(".")
    known = {name for names in read_top_level_names() for name in names}
    start = next((at for at, part in enumerate(parts) if part in known), 0)
    is_builtin = f"strategy/{first}" in list_installed_files()
    if start and is_builtin and not parts[start - 1][:1].isupper():
        return first, rest
    return ".".join([first, *parts[:start]]), ".".join(parts[start:])


def drop_per_strategy_overrides(overrides: Sequence[str]) -> list[str]:
    """Return the overrides that do not have the form `+per_strategy.STRATEGY.KEY=VALUE`."""
    return [one for one in overrides if parse_strategy_setting(one) is None]


def collect_strategy_settings(
    overrides: Sequence[str], cfg: DictConfig, strategies: Collection[str]
) -> list[StrategySetting]:
    """Return the settings of the files' block {strategy: {key: value}}, and then the typed ones.

    Any typed value of a key takes precedence over the files.

    Raises:
        ValueError: A setting names none of `strategies`, no key, or a key of the whole sweep.
    """
    written: Any = OmegaConf.to_container(OmegaConf.masked_copy(cfg, [PER_STRATEGY]))
    block = written.get(PER_STRATEGY, {})
    if not isinstance(block, Mapping) or not all(isinstance(x, Mapping) for x in block.values()):
        raise ValueError(
            f"{PER_STRATEGY} needs a strategy and a key, as in +{PER_STRATEGY}.fedprox.lr=0.01;"
            f" got {format_override_value(block)}"
        )
    typed = [*filter(None, map(parse_strategy_setting, overrides))]
    keys = {to_stored_spelling(override_key(one)) for one in drop_per_strategy_overrides(overrides)}
    taken = {(one.strategy, to_stored_spelling(one.key)) for one in typed}
    settings = list[StrategySetting]()
    for name, values in block.items():
        for path, value in flatten(values).items():
            strategy, key = _split_strategy_and_key(name, path)
            stored = to_stored_spelling(key)
            if stored not in keys and (strategy, stored) not in taken:
                settings.append(StrategySetting(strategy, key, format_override_value(value)))
    settings += typed
    for one in settings:
        if one.strategy not in strategies and not DOTTED_NAME.fullmatch(one.strategy):
            near = did_you_mean(one.strategy, strategies)
            raise ValueError(f"{one.override}: there is no strategy={one.strategy}{near}")
        if _SWEEP_WIDE_KEYS.fullmatch(one.key):
            raise ValueError(f"{one.override}: {one.key} cannot be set for a single strategy")
    return settings


def select_strategy_overrides(overrides: Sequence[str], strategy: str) -> list[str]:
    """Return the overrides that apply to one strategy.

    This drops the `per_strategy` settings of other strategies, and the ordinary overrides whose
    keys this strategy's `per_strategy` settings replace.

    >>> given = ["lr=0.1", "H=5", "+per_strategy.fedavg.lr=0.3", "+per_strategy.mime.H=1"]
    >>> select_strategy_overrides(given, "fedavg")
    ['H=5', '+per_strategy.fedavg.lr=0.3']
    """
    settings = [*map(parse_strategy_setting, overrides)]
    replaced_keys = {one.key for one in settings if one and one.strategy == strategy}
    return [
        one
        for one, setting in zip(overrides, settings, strict=True)
        if (setting.strategy == strategy if setting else override_key(one) not in replaced_keys)
    ]


def select_own_overrides(job: Sequence[str]) -> list[str]:
    """Return the overrides that apply to the strategy which a job of a grid names, if any."""
    chosen = [one.partition("=")[2] for one in job if one.startswith("strategy=")]
    return select_strategy_overrides(job, chosen[-1]) if chosen else [*job]


def describe_unused_setting(setting: StrategySetting) -> str:
    """Return the warning about a `per_strategy` override whose strategy does not run."""
    return f"{setting.override} has no effect, because no run has strategy={setting.strategy}"
