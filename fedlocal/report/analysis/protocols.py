"""Describe the training protocol of a stored run, for comparison with other runs."""

from math import ceil
from typing import Any

import numpy as np

from fedlocal.migrations import upgrade
from fedlocal.report.analysis.budgets import read_cost_budget
from fedlocal.report.overrides import (
    flatten_config_to_strings,
    format_setting_value,
    get_run_setting_text,
)
from fedlocal.report.printing import read_strategy_display_names
from fedlocal.report.runs import FinishedRun
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.reading import wrap_parse_errors
from fedlocal.utils.run_layout import LEDGER

UNKNOWN = "unknown"
UNGROUPED = "all alike"
EXAMPLES_PER_STEP = "examples per step"
TOTAL_STEPS = "local steps of all clients"
# Most parameter groups that a note lists for a method.
_MAX_LISTED = 3
# Groups whose options and keys are compared as they are.
_COMPARED_GROUPS = (
    "model",
    "loss",
    "augment",
    "sampling",
    "deadline",
    "clock",
    "uplink",
    "downlink",
)
# Each aspect of a protocol, with the keys and groups whose columns show it.
ASPECTS = {
    "client optimizer": ("inner", "strategy.momentum", "strategy.nesterov"),
    "Adam's betas": ("inner", "strategy.betas"),
    "optimizer state": ("inner", "strategy.buffers"),
    "weight decay": ("strategy.weight_decay",),
    "parameter groups": ("strategy.decayed", "inner.decayed"),
    "learning rate": ("lr", "strategy.lr", "rate"),
    "schedule": ("rate",),
    "clipping": ("clip_norm",),
    "client weights": ("strategy.weights", "mixing.weights"),
    **{key: (key,) for key in ("batch_size", "batch_order", *_COMPARED_GROUPS)},
    EXAMPLES_PER_STEP: ("batch_size",),
    "H": ("H", "period", "strategy.period"),
    "local steps": (),
    TOTAL_STEPS: ("K", "participation", "sampling", "availability", "deadline", "faults"),
    "tokens": (),
    "budget": ("goal.target",),
}
# For runs without the entry `protocol`: methods whose `momentum` is not that of the local steps,
# and methods that weight all clients equally without having the key `weights`.
_NONLOCAL_MOMENTUM_STRATEGIES = (
    "anytime_minibatch bmuf demo marina mime overlap_local_sgd power_sgd qg_dsgdm scaffnew scallion"
).split()
_UNIFORM_WEIGHT_STRATEGIES = "feddyn fedsmoo fedspeed fedvarp mifa scaffold vrl_sgd".split()


def describe_training_setup(run: FinishedRun) -> dict[str, str]:
    """Return a run's training setup as {aspect: description}, for comparison with other runs.

    Aspects are, for example, "client optimizer", "weight decay", and settings of a config option
    such as "model.hidden of mlp". A description is "" if the aspect does not apply; if it was not
    recorded, it is "" or "unknown".
    """
    inferred = _infer_training_setup(run)
    protocol = inferred | run.summary.get("protocol", {})
    # A method may apply these settings outside its client optimizer.
    protocol |= {key: inferred[key] for key in ("weight_decay", "buffers") if key in inferred}
    optimizer = protocol.get("optimizer", UNKNOWN)
    if optimizer == "SGD" and protocol.get("momentum"):
        momentum_kind = "Nesterov momentum" if protocol.get("nesterov") else "momentum"
        optimizer += f" with {momentum_kind} {protocol['momentum']}"
    sizes = run.summary.get("client_weights")
    # Clients of one size get the same weights under both rules; isolated clients get none.
    has_weights = not sizes or max(sizes) > 1.01 * min(sizes)
    if not has_weights and get_run_setting_text(run, "batch_size").startswith("["):
        # Only weights by batch size then differ from uniform ones.
        has_weights = True
        if protocol.get("weights") == "examples":
            protocol["weights"] = "uniform"
    has_weights &= run.summary.get("own_models") != "instead"
    is_recorded = "protocol" in run.summary or not inferred
    choices = run.summary.get("choices", {})
    optimizer_state = format_setting_value(protocol.get("buffers"))
    client_weights = format_setting_value(protocol.get("weights", UNKNOWN if is_recorded else ""))
    return {
        "client optimizer": optimizer,
        "Adam's betas": format_setting_value(protocol.get("betas") or None),
        "optimizer state": "" if optimizer in ("SGD", UNKNOWN) else optimizer_state,
        "weight decay": format_setting_value(protocol.get("weight_decay", UNKNOWN) or "none"),
        "parameter groups": _describe_parameter_groups(protocol),
        **describe_learning_rate(run),
        "clipping": format_setting_value(protocol.get("clip_norm", UNKNOWN) or "none"),
        "client weights": client_weights if has_weights else "",
        "batch_size": get_run_setting_text(run, "batch_size"),
        "batch_order": get_run_setting_text(run, "batch_order"),
        EXAMPLES_PER_STEP: _describe_largest_batch_size(run),
        **{group: format_setting_value(choices.get(group)) for group in _COMPARED_GROUPS},
        **{
            k: get_run_setting_text(run, k) or "default" * bool(choices)
            for k in ("sampling", "loss")
        },
        "H": get_run_setting_text(run, "H") * ("H" not in run.summary.get("used", ())),
        "local steps": format_setting_value(run.summary.get("local_steps")),
        TOTAL_STEPS: _describe_total_local_steps(run),
        "tokens": format_setting_value(run.summary.get("tokens")),
        "budget": str(read_cost_budget(run) or "none"),
        **{
            f"{group}.{key} of {choices[group]}": value or "none"
            for group in filter(choices.get, _COMPARED_GROUPS)
            for key, value in flatten_config_to_strings(_get_config_group(run, group)).items()
            if not key.endswith(("_", "seed"))
        },
    }


def get_config_keys_for_aspect(aspect: str) -> tuple[str, ...]:
    """Return the config keys that control an aspect of the training setup.

    For example, "clipping" gives `("clip_norm",)`. A table with a column for one of these keys
    already shows how runs differ in that aspect.
    """
    return ASPECTS.get(aspect, (aspect.split()[0],))


def _describe_parameter_groups(training_setup: dict[str, Any]) -> str:
    """Describe the optimizer settings that apply to only some of the model's parameters.

    `training_setup` is the training setup from a run's summary. The text lists up to three
    parameter groups. It is "all alike" if there are none, and "unknown" or "" if they were not
    recorded.
    """
    groups = training_setup.get("parameter_groups", ...)
    if not isinstance(groups, list):
        # An unknown optimizer is named anyway.
        return UNKNOWN if groups is None and "optimizer" in training_setup else ""
    more = [f"{len(groups) - _MAX_LISTED} more"] * (len(groups) > _MAX_LISTED)
    return " and ".join([*map(str, groups[:_MAX_LISTED]), *more]) or UNGROUPED


def _describe_largest_batch_size(run: FinishedRun) -> str:
    """Return the largest mini-batch size of any client in a run, as text; "" if not recorded."""
    examples = _read_ledger_column(run, "examples")
    return str(examples.max()) if examples.size else ""


def _describe_total_local_steps(run: FinishedRun) -> str:
    """Return the number of local steps of a run, summed over clients and rounds, as text.

    The text is "" if the steps were not recorded, or if there is only one client, as in centralized
    training.
    """
    if not _read_ledger_column(run, "clients").any():
        return ""
    return str(_read_ledger_column(run, "steps").sum())


def _read_ledger_column(run: FinishedRun, name: str) -> IntArray:
    """Read one array from a run's ledger, the file of each client's bytes and steps per round.

    The result is empty if the file or the array cannot be read.
    """
    path = run.folder / LEDGER
    try:
        # `load_ledger` would read all columns.
        with (
            wrap_parse_errors(path, "a ledger"),
            path.open("rb") as file,
            np.load(file) as ledger,
        ):
            columns = {"format": int(ledger.get("format", 1)), name: ledger[name]}
            return upgrade("ledger", columns, path)[name]
    except OSError, ValueError:
        return np.zeros(0, np.int64)


def describe_learning_rate(run: FinishedRun) -> dict[str, str]:
    """Describe a run's learning rate as texts under the keys "learning rate" and "schedule".

    They come from the run's config, or from its logged `lr` values if it stored no config choices.
    """
    if "choices" not in run.summary:
        rates = [f"{row['lr']:.4g}" for row in run.history if row.get("lr") is not None]
        schedule = f"{rates[0]} to {rates[-1]}" if len({*rates}) > 1 else "constant" * bool(rates)
        return {"learning rate": rates[0] if schedule == "constant" else "", "schedule": schedule}
    settings = [
        f"{key}={value}"
        for key, value in flatten_config_to_strings(_get_config_group(run, "rate")).items()
        if value not in ("", "0", "false") and not key.endswith(("_", "lr"))
        if not _is_default_horizon(run, key, value)
    ]
    rates = (get_run_setting_text(run, key) for key in ("rate.lr", "rate.rate.lr", "strategy.lr"))
    schedule = " ".join([run.summary["choices"].get("rate") or "constant", *settings])
    return {"learning rate": next(filter(None, rates), ""), "schedule": schedule}


def _is_default_horizon(run: FinishedRun, key: str, value: str) -> bool:
    """Return whether a setting of `rate` follows from the run's rounds, which differ by method."""
    rounds = get_run_setting_text(run, "rounds")
    if get_run_setting_text(run, "rate.by_steps") == "true":
        return key in ("by_steps", "at", "rounds", "rate.rounds")
    if key == "at" and rounds.isdecimal():
        return value == f"[{ceil(int(rounds) / 2)},{ceil(3 * int(rounds) / 4)}]"
    return key.endswith("rounds") and value == rounds


def _infer_training_setup(run: FinishedRun) -> dict[str, Any]:
    """Infer a run's training setup (optimizer, weight decay, clipping, etc.) from its config.

    The result has the format of the summary entry `protocol`, which some runs lack. It is {} unless
    the strategy is built in.
    """
    strategy = _get_config_group(run, "strategy")
    inner = _get_config_group(run, "inner")
    package, _, name = str(strategy.get("_target_")).partition(".")
    if package != "strategies" or name not in read_strategy_display_names():
        return {}
    protocol = {key: strategy[key] for key in ("weight_decay", "buffers") if key in strategy}
    is_grouped = strategy.get("decayed") == "matrices" and bool(strategy.get("weight_decay"))
    protocol["parameter_groups"] = ["weight_decay=0"] if is_grouped else []
    protocol["clip_norm"] = run.summary["config"].get("clip_norm")
    if get_run_setting_text(run, "mixing") not in ("", "none"):
        weights = _get_config_group(run, "mixing").get("weights")
    else:
        weights = strategy.get("weights", "uniform" * (name in _UNIFORM_WEIGHT_STRATEGIES))
    if weights and get_run_setting_text(run, "privacy") in ("", "none"):
        protocol["weights"] = weights
    default_optimizer = "SGD"
    if "betas" in strategy:
        default_optimizer = "Muon" if "exclude" in strategy else "AdamW"
    choice = get_run_setting_text(run, "inner")
    names = {"": default_optimizer, "sgd": "SGD", "adam": "Adam", "adamw": "AdamW", "muon": "Muon"}
    protocol["optimizer"] = names.get(choice, choice)
    for key in ("momentum", "nesterov"):
        strategy_value = strategy.get(
            f"local_{key}" if name in _NONLOCAL_MOMENTUM_STRATEGIES else key
        )
        protocol[key] = inner.get(key) or strategy_value
    return protocol


def _get_config_group(run: FinishedRun, name: str) -> dict[str, Any]:
    """Return a top-level section of a run's config; {} if it is missing."""
    group = run.summary.get("config", {}).get(name)
    return group if isinstance(group, dict) else {}
