"""`+per_strategy.NAME.KEY=VALUE`: settings that apply only to the runs of one strategy.

Composition turns each setting of the run's own strategy into the ordinary override `KEY=VALUE`. A
run stores both forms of a typed setting, and reports learn from the first form which keys belong to
the method. A recipe's settings are not stored as overrides; reports read their resolved values.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from importlib.resources import files
from typing import Any, NamedTuple

from omegaconf import DictConfig, OmegaConf

from fedlocal.config.known_keys import DOTTED_NAME, read_top_level_names
from fedlocal.config.overrides import format_override_value, override_key
from fedlocal.utils.checks import did_you_mean
from fedlocal.utils.flat_config import flatten
from fedlocal.utils.spelling import to_stored_spelling

PER_STRATEGY = "per_strategy"
_OVERRIDE = re.compile(rf"\+{{0,2}}{PER_STRATEGY}\.([\w-]+)\.([^=]+)=(.*)", re.DOTALL)
# Keys that decide which settings apply, or that concern the sweep as a whole.
_SWEEP_WIDE_KEYS = re.compile(rf"(strategy|experiment|baselines|(hydra|{PER_STRATEGY})([./].*)?)")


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
    found = _OVERRIDE.fullmatch(override)
    return (
        StrategySetting(*_split_strategy_and_key(found[1], found[2]), found[3]) if found else None
    )


def _split_strategy_and_key(first_segment: str, remaining_path: str) -> tuple[str, str]:
    """Split the dotted path after `per_strategy.` into (strategy name, config key).

    `first_segment` is the path up to its first dot, and `remaining_path` is the remainder. A user's
    strategy name, such as `module.Class`, has dots itself; it ends where a top-level config key
    begins.

    >>> _split_strategy_and_key("mine", "Mine.strategy.mu")
    ('mine.Mine', 'strategy.mu')
    >>> _split_strategy_and_key("fedavg", "variable.lr")
    ('fedavg', 'variable.lr')
    """
    parts = remaining_path.split(".")
    known = {name for names in read_top_level_names() for name in names}
    start = next((at for at, part in enumerate(parts) if part in known), 0)
    is_builtin = (
        start and files("fedlocal.conf").joinpath(f"strategy/{first_segment}.yaml").is_file()
    )
    if is_builtin and not parts[start - 1][:1].isupper():
        return first_segment, remaining_path
    return ".".join([first_segment, *parts[:start]]), ".".join(parts[start:])


def drop_per_strategy_overrides(overrides: Sequence[str]) -> list[str]:
    """Return the overrides that do not have the form `+per_strategy.STRATEGY.KEY=VALUE`."""
    return [one for one in overrides if parse_strategy_setting(one) is None]


def collect_strategy_settings(
    overrides: Sequence[str], cfg: DictConfig, strategy_names: Collection[str]
) -> list[StrategySetting]:
    """Merge the strategy-specific (`per_strategy`) settings of YAML files and the command line.

    The command line takes precedence.

    Args:
        overrides: The command-line overrides of a run.
        cfg: Its merged files, whose block `per_strategy` has {strategy: {key: value}}.
        strategy_names: The valid strategy names.

    Raises:
        ValueError: A setting names an unknown strategy, no key, or a key that must be the same in
            the whole sweep, such as `experiment`.
    """
    block: Any = OmegaConf.to_container(OmegaConf.masked_copy(cfg, [PER_STRATEGY]))
    from_command = [setting for one in overrides if (setting := parse_strategy_setting(one))]
    keys = {to_stored_spelling(override_key(one)) for one in drop_per_strategy_overrides(overrides)}
    taken = {(one.strategy, to_stored_spelling(one.key)) for one in from_command}
    from_files = [
        one
        for one in _parse_per_strategy_block(block.get(PER_STRATEGY, {}))
        if (key := to_stored_spelling(one.key)) not in keys and (one.strategy, key) not in taken
    ]
    for one in (settings := [*from_files, *from_command]):
        if one.strategy not in strategy_names and not DOTTED_NAME.fullmatch(one.strategy):
            near = did_you_mean(one.strategy, strategy_names)
            raise ValueError(f"{one.override}: there is no strategy={one.strategy}{near}")
        if _SWEEP_WIDE_KEYS.fullmatch(one.key):
            raise ValueError(f"{one.override}: {one.key} cannot be set for a single strategy")
    return settings


def _parse_per_strategy_block(per_strategy_block: Any) -> list[StrategySetting]:
    """Flatten an experiment file's block `per_strategy`, {strategy: {key: value}}, into a list.

    Raises:
        ValueError: The block does not have this form.
    """
    if not isinstance(per_strategy_block, Mapping) or not all(
        isinstance(x, Mapping) for x in per_strategy_block.values()
    ):
        raise ValueError(
            f"{PER_STRATEGY} needs a strategy and a key, as in +{PER_STRATEGY}.fedprox.lr=0.01;"
            f" got {format_override_value(per_strategy_block)}"
        )
    return [
        StrategySetting(*_split_strategy_and_key(strategy, key), format_override_value(value))
        for strategy, settings in per_strategy_block.items()
        for key, value in flatten(settings).items()
    ]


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


def drop_other_strategies_overrides(
    jobs: Sequence[Sequence[str]],
) -> tuple[list[list[str]], list[str]]:
    """Remove from each job of a sweep the `per_strategy` overrides meant for other strategies.

    Each job is a list of overrides. Jobs that differed only in the removed overrides become one
    job.

    Returns:
        The remaining jobs, and a warning for each `per_strategy` override that no job uses.
    """
    routed = dict[tuple[str, ...], None]()
    for job in jobs:
        chosen = [one.partition("=")[2] for one in job if one.startswith("strategy=")]
        routed[tuple(select_strategy_overrides(job, chosen[-1]) if chosen else job)] = None
    routed_jobs = [[*job] for job in routed]
    used = {one for job in routed_jobs for one in job}
    unused = (parse_strategy_setting(one) for job in jobs for one in job if one not in used)
    return routed_jobs, [*dict.fromkeys(describe_unused_setting(one) for one in unused if one)]


def describe_unused_setting(setting: StrategySetting) -> str:
    """Return the warning about a `per_strategy` override whose strategy does not run."""
    return f"{setting.override} has no effect, because no run has strategy={setting.strategy}"
