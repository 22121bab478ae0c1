"""Find the settings that have no effect, and explain the usual mistakes in config files.

The strategy or another setting may supersede a setting: `lr` has no effect with `strategy=diloco`,
whose learning rate is `strategy.lr`. A file may also have keys that nothing reads.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from hydra.core.hydra_config import HydraConfig
from omegaconf import DictConfig, OmegaConf

from fedlocal.settings.errors import CHOICE_LINES, HEADER_ADVICE, suggest_key
from fedlocal.settings.known_keys import (
    PUBLISHED_RECORD_KEY,
    is_builtin_target,
    read_top_level_names,
)
from fedlocal.settings.option_files import list_installed_files
from fedlocal.settings.overrides import flatten_unresolved, format_override_value
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.spelling import AMERICAN_SPELLINGS

if TYPE_CHECKING:
    from fedlocal.methods.simulation import AnySimulation

log = get_logger(__name__)

# Settings that act only through references, and the keys that may take effect instead.
SUPERSEDING_KEYS = {
    "lr": ("rate.lr", "rate.rate.lr", "strategy.lr"),
    "H": ("strategy.epochs", "strategy.period"),
    "steps": ("rounds",),
    "strategy.lr": ("rate.lr", "rate.rate.lr"),
    "strategy.period": ("strategy.epochs",),
}
# The top-level keys of `SUPERSEDING_KEYS`; its other keys take effect unless they are superseded.
INDIRECT_TOP_LEVEL_KEYS = ("lr", "H", "steps")
# Groups that say what a run is called and where it is recorded.
METADATA_GROUPS = ("name", "tracking")
# Settings of an option that take effect only for certain values of another of its settings.
CONDITIONAL_SETTINGS = {
    "partitions.quantity": {
        "alpha": ("law", ("dirichlet",)),
        "sigma": ("law", ("lognormal",)),
    },
    "strategies.fedopt": {
        "beta2": ("optimiser", ("adam", "yogi")),
        "tau": ("optimiser", ("adam", "yogi", "adagrad")),
        "initial_accumulator": ("optimiser", ("adam", "yogi", "adagrad")),
    },
    "strategies.fedasync": {
        "a": ("staleness", ("polynomial", "hinge")),
        "b": ("staleness", ("hinge",)),
    },
    "strategies.per_fedavg": {"delta": ("form", ("difference",))},
    "fedlocal.ClientPrivacy": {
        "first_clip": ("clip", ("adaptive",)),
        "quantile": ("clip", ("adaptive",)),
        "clip_rate": ("clip", ("adaptive",)),
    },
}
# The target of `inner=sgd`, which drops these settings of a method's AdamW.
SGD_TARGET = "fedlocal.builders.client_optimizer.sgd"
ADAMW_KEYS = ("strategy.betas", "strategy.eps")

_SECTIONS = ("evaluate", "goal", "checkpoint")
# A run cannot do without these.
_NEEDED = (
    "uplink", "downlink", "model", "partition", "dataset", "strategy", "clock", "runtime",
    "evaluate", "goal",
)  # fmt: skip
# Keys that conf/config.yaml does not list.
_UNLISTED_KEYS = ("extensions", "scoring", PUBLISHED_RECORD_KEY)


def find_unused_lr_and_step_settings(cfg: DictConfig) -> dict[str, str]:
    """Find the settings of learning rate and local step counts that have no effect in a run.

    For example, `lr` is not read if `strategy.lr` has a value of its own.

    Returns:
        For each such key, the key that takes effect instead; "" if there is none.
    """
    raw = flatten_unresolved(cfg)
    groups = {key.partition(".")[0] for key in raw if "." in key or raw[key]}
    has_epochs = raw.get("strategy.epochs") is not None
    unread_keys = {*INDIRECT_TOP_LEVEL_KEYS}
    if raw.get("stop_at_steps"):
        unread_keys.discard("steps")
    if "rate" in groups:
        unread_keys.add("strategy.lr")
    if "period" in groups or (has_epochs and is_builtin_target(raw.get("strategy._target_"))):
        unread_keys.add("strategy.period")
    texts = [
        str(raw[key])
        for key in raw
        if key not in unread_keys and key.split(".")[0] not in METADATA_GROUPS
    ]
    while texts:
        text = texts.pop()
        names = re.findall(r"[\w.]+", text) if "${" in text else []
        read = {key for key in unread_keys if any(_may_read(name, key) for name in names)}
        unread_keys -= read
        texts += [str(raw[key]) for key in read if key in raw]
    effective_keys = {key for key, value in raw.items() if value is not None} - unread_keys
    return {
        key: next((other for other in others if other in effective_keys), "")
        for key, others in SUPERSEDING_KEYS.items()
        if key in unread_keys
    }


def _may_read(reference: str, key: str) -> bool:
    """Return whether `${reference}` may read the dotted `key` or a parent of it.

    >>> [_may_read(one, "lr") for one in ("lr", "strategy.lr", "..lr")]
    [True, False, True]
    """
    relative = reference.startswith(".") and f".{key}".endswith(f".{reference.lstrip('.')}")
    return key == reference or key.startswith(f"{reference}.") or relative


def warn_of_unread_settings(
    cfg: DictConfig, overrides: Sequence[str], choices: Mapping[str, str]
) -> None:
    """Warn of each command-line override that has no effect, and say what overrules it.

    `choices` has the chosen option of each config group, for the messages.
    """
    overridden = {one.partition("=")[0].lstrip("+") for one in overrides}
    for key, effective_key in find_unused_lr_and_step_settings(cfg).items():
        value = OmegaConf.select(cfg, key) if key in overridden else None
        # Anything but a positive number is refused by a separate check.
        if not isinstance(value, int | float) or isinstance(value, bool) or not value > 0:
            continue
        if effective_key and OmegaConf.select(cfg, effective_key) == value:
            continue
        if effective_key:
            advice = f"; give {effective_key}={value}" if key.endswith("lr") else ""
            effective = f"{effective_key}={OmegaConf.select(cfg, effective_key)}"
            log.warning("%s takes precedence over %s=%s%s", effective, key, value, advice)
        else:
            group = "rate" if key.endswith("lr") else "period"
            group = group if group in choices else "strategy"
            option = choices.get(group)
            advice = "; add period=constant" if (key, option) == ("H", "epochs") else ""
            log.warning("%s=%s has no effect with %s=%s%s", key, value, group, option, advice)
    for key in sorted(overridden):
        group, _, name = key.rpartition(".")
        target = OmegaConf.select(cfg, f"{group}._target_") if group else None
        if name not in (rules := CONDITIONAL_SETTINGS.get(str(target), {})):
            continue
        other, values = rules[name]
        if (other_value := OmegaConf.select(cfg, f"{group}.{other}")) not in values:
            log.warning(
                "%s=%s has no effect with %s.%s=%s; it applies only to %s", key,
                OmegaConf.select(cfg, key), group, AMERICAN_SPELLINGS.get(other, other),
                other_value, " and ".join(values),
            )  # fmt: skip
    if OmegaConf.select(cfg, "inner._target_") == SGD_TARGET and "betas" in cfg.strategy:
        for key in sorted(overridden.intersection(ADAMW_KEYS)):
            log.warning("%s=%s has no effect with inner=sgd", key, OmegaConf.select(cfg, key))
    if "strategy.decayed" in overridden:
        hidden = OmegaConf.select(cfg, "strategy.decayed")
        decayed = OmegaConf.select(cfg, "inner.decayed")
        if hidden and decayed not in (None, hidden):
            log.warning("strategy.decayed=%s has no effect with inner.decayed=%s", hidden, decayed)


def find_effective_settings(cfg: DictConfig) -> dict[str, Any]:
    """Return the values to report in place of settings that do not affect the run.

    An overruled `lr` maps to the learning rate in effect, or to None. Overruled `H` and `steps` map
    to None, since the real step counts are known only once the simulation is built.
    `dataset.workers` of streamed data maps to None, since it changes no result.
    """
    effective = {
        key: OmegaConf.select(cfg, other) if key == "lr" and other else None
        for key, other in find_unused_lr_and_step_settings(cfg).items()
        if key in INDIRECT_TOP_LEVEL_KEYS
    }
    if OmegaConf.select(cfg, "dataset.stream") is True:
        # It imports torch, which `--help` must not wait for.
        from fedlocal.settings.type_checks import can_take_parameter

        is_builtin = is_builtin_target(cfg.dataset._target_)
        if is_builtin or not can_take_parameter("dataset", cfg.dataset, "workers"):
            effective["dataset.workers"] = None
    return effective


def fill_step_counts(effective_settings: Mapping[str, Any], sim: AnySimulation) -> dict[str, Any]:
    """Return a copy of `effective_settings` with the simulation's actual local step counts.

    Only existing entries are replaced: `steps` by the total number of local steps, and `H` by the
    number per round, or by None if that varies.
    """
    steps_in = sim.period.steps_in
    rounds = sim.rounds
    steps = steps_in(rounds)
    first = steps_in(1)
    counts = {"steps": steps, "H": first if first and steps == rounds * first else None}
    return {key: counts.get(key, value) for key, value in effective_settings.items()}


def check_group_values(cfg: DictConfig) -> None:
    """Raise ValueError if a file has replaced the settings of a group by a name, or by nothing."""
    for group in dict.fromkeys([*read_top_level_names()[1], *_NEEDED]):
        if group == "experiment" or group not in cfg or OmegaConf.is_interpolation(cfg, group):
            continue
        value = cfg[group]
        # `metrics: false` turns them off.
        if isinstance(value, DictConfig) or (group == "metrics" and not value):
            continue
        if value is not None and group not in _SECTIONS:
            option = "'off'" if value is False else format_override_value(_to_plain(value))
            lines = CHOICE_LINES.format(group, option)
            raise ValueError(f'"{group}: {option}" in a file chooses no option; {lines}')
        if group in _NEEDED:
            raise ValueError(
                f'"{group}:" in a file has no keys; indent them below it, or delete that line'
            )


def check_dotted_keys(cfg: DictConfig, accepted: Collection[str]) -> None:
    """Raise ValueError if a file's dotted key, such as `partition.alpha`, would be ignored.

    The `accepted` keys are those that the command sets too, or with which the run has begun.
    """
    for key, value in _to_plain(cfg).items():
        group, _, name = str(key).partition(".")
        if not name or key in accepted or not _is_section(group):
            continue
        if OmegaConf.select(cfg, key, throw_on_resolution_failure=False) != value:
            raise ValueError(_explain_unread_key(cfg, key))


def check_top_level_keys(cfg: DictConfig) -> None:
    """Warn of the top-level keys that nothing reads; a user may add one just to tag a run.

    Raises:
        ValueError: A config group has settings, such as `rate.lr`, but no chosen option.
    """
    keys, groups = read_top_level_names()
    # The names of Hydra's folders may refer to a key.
    text = str(cfg) + str(HydraConfig.instance().cfg)
    for key in (key for key in map(str, cfg) if key not in _UNLISTED_KEYS):
        value = None if OmegaConf.is_interpolation(cfg, key) else cfg.get(key)
        if problem := _explain_unread_key(cfg, key):
            log.warning("%s", problem)
        elif key not in (*keys, *groups) and not re.search(rf"\$\{{{re.escape(key)}(?!\w)", text):
            near = suggest_key(cfg, "", key, [*keys, *groups])
            log.warning("nothing reads the key %s%s", key, near)
        elif key in groups and key != "metrics" and isinstance(value, DictConfig):
            if "_target_" not in value.keys():
                raise ValueError(_explain_missing_option(key, value))


def _explain_unread_key(cfg: DictConfig, key: str) -> str:
    """Return why a top-level key from a file has no effect, if it is dotted or has "="; or ""."""
    if "=" in key:
        return f'"{key}" in a file has no effect; write each setting as "KEY: VALUE"'
    if "." not in key or not (_is_section(key.partition(".")[0]) or key.startswith("hydra.")):
        return ""
    value = format_override_value(_to_plain(cfg)[key])
    lines = [f"{'  ' * depth}{name}:" for depth, name in enumerate(key.split("."))]
    quoted = ", ".join(f'"{line}"' for line in (*lines[:-1], f"{lines[-1]} {value}"))
    return f'"{key}: {value}" in a file has no effect; write the lines {quoted}'


def _explain_missing_option(group: str, settings: DictConfig) -> str:
    """Return the message for settings without an option, as when `~rate` removes a recipe's."""
    given = "".join(f"{group}.{key} is set, but " for key in [*settings][:1])
    if group == "experiment":
        return f"{given}nothing reads it; {HEADER_ADVICE}"
    line = f"{given}no option of {group} is chosen; choose one with {group}=..."
    for neutral in ("none", "constant", "identity"):
        if f"{group}/{neutral}" in list_installed_files():
            return f"{line}; to turn off a recipe's {group}, write {group}={neutral}, not ~{group}"
    return line


def _is_section(name: str) -> bool:
    return name in (*read_top_level_names()[1], *_SECTIONS, "callbacks", "per_strategy")


def _to_plain(value: Any) -> Any:
    return OmegaConf.to_container(value) if OmegaConf.is_config(value) else value
