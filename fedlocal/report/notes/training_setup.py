"""Describe how a run was trained, aspect by aspect, for comparison with other runs."""

from math import ceil
from typing import Any

import numpy as np

from fedlocal.migrations import upgrade
from fedlocal.report.names import read_strategy_display_names
from fedlocal.report.runs import (
    FinishedRun,
    list_logged_values,
    read_cost_budget,
)
from fedlocal.report.settings import (
    Settings,
    format_setting_value,
)
from fedlocal.settings.option_names import spell_out_custom_options
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.files.reading import wrap_parse_errors
from fedlocal.utils.files.run_layout import LEDGER

UNKNOWN = "unknown"
UNGROUPED = "all alike"
EXAMPLES_PER_STEP = "examples per step"
TOTAL_STEPS = "local steps of all clients"
# Most parameter groups that a note lists for a method.
_MAX_LISTED = 3
# Groups whose options and keys are compared as they are.
COMPARED_GROUPS = "model loss augment sampling deadline clock uplink downlink".split()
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
    rate, schedule = describe_learning_rate(run)
    names = "clients", "examples", "members", "steps"
    clients, examples, members, steps = _read_ledger_columns(run, *names)
    has_several_clients = clients.any()
    # The ledger may go on beyond the round at which the run is read.
    total_steps = steps[: members[: len(run.history)].sum()].sum()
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
    if not has_weights and run.get_setting("batch_size").startswith("["):
        # Only weights by batch size then differ from uniform ones.
        has_weights = True
        if protocol.get("weights") == "examples":
            protocol["weights"] = "uniform"
    has_weights &= run.summary.get("own_models") != "instead"
    is_recorded = "protocol" in run.summary or not inferred
    choices = spell_out_custom_options(*(run.summary.get(key, {}) for key in ("choices", "config")))
    optimizer_state = format_setting_value(protocol.get("buffers"))
    client_weights = format_setting_value(protocol.get("weights", UNKNOWN if is_recorded else ""))
    return {
        "client optimizer": optimizer,
        "Adam's betas": format_setting_value(protocol.get("betas") or None),
        "optimizer state": "" if optimizer in ("SGD", UNKNOWN) else optimizer_state,
        "weight decay": format_setting_value(protocol.get("weight_decay", UNKNOWN) or "none"),
        "parameter groups": _describe_parameter_groups(protocol),
        "learning rate": rate,
        "schedule": schedule,
        "clipping": format_setting_value(protocol.get("clip_norm", UNKNOWN) or "none"),
        "client weights": client_weights if has_weights else "",
        "batch_size": run.get_setting("batch_size"),
        "batch_order": run.get_setting("batch_order"),
        EXAMPLES_PER_STEP: str(examples.max()) if examples.size else "",
        **{group: format_setting_value(choices.get(group)) for group in COMPARED_GROUPS},
        **{k: run.get_setting(k) or "default" * bool(choices) for k in ("sampling", "loss")},
        "H": run.get_setting("H") * ("H" not in run.summary.get("used", ())),
        "local steps": format_setting_value(run.summary.get("local_steps")),
        TOTAL_STEPS: str(total_steps) if has_several_clients else "",
        "tokens": format_setting_value(run.summary.get("tokens")),
        "budget": str(read_cost_budget(run) or "none"),
        **{
            f"{group}.{key} of {choices[group]}": value or "none"
            for group in filter(choices.get, COMPARED_GROUPS)
            for key, value in _select_settings(run, group).items()
            if not key.endswith(("_", "seed"))
        },
    }


def _describe_parameter_groups(training_setup: dict[str, Any]) -> str:
    """Describe the optimizer settings that apply to only some of the model's parameters."""
    groups = training_setup.get("parameter_groups", ...)
    if not isinstance(groups, list):
        # An unknown optimizer is named anyway.
        return UNKNOWN if groups is None and "optimizer" in training_setup else ""
    more = [f"{len(groups) - _MAX_LISTED} more"] * (len(groups) > _MAX_LISTED)
    return " and ".join([*map(str, groups[:_MAX_LISTED]), *more]) or UNGROUPED


def _read_ledger_columns(run: FinishedRun, *names: str) -> list[IntArray]:
    """Read some arrays of a run's ledger; one that cannot be read is empty."""
    path = run.folder / LEDGER
    try:
        # `load_ledger` would read all columns.
        with wrap_parse_errors(path, "a ledger"), path.open("rb") as file, np.load(file) as ledger:
            stored = {name: ledger[name] for name in names if name in ledger}
            columns = upgrade("ledger", {"format": int(ledger.get("format", 1))} | stored, path)
    except OSError, ValueError:
        columns = {}
    return [columns.get(name, np.zeros(0, np.int64)) for name in names]


def describe_learning_rate(run: FinishedRun) -> tuple[str, str]:
    """Describe a run's base rate and its schedule, from its settings or else its logged `lr`."""
    if "choices" not in run.summary:
        rates = [f"{rate:.4g}" for rate in list_logged_values(run, "lr")]
        schedule = f"{rates[0]} to {rates[-1]}" if len({*rates}) > 1 else "constant" * bool(rates)
        return rates[0] if schedule == "constant" else "", schedule
    settings = [
        f"{key}={value}"
        for key, value in _select_settings(run, "rate").items()
        if value not in ("", "0", "false") and not key.endswith(("_", "lr"))
        if not _is_default_horizon(run, key, value)
    ]
    rates = (run.get_setting(key) for key in ("rate.lr", "rate.rate.lr", "strategy.lr"))
    schedule = " ".join([run.summary["choices"].get("rate") or "constant", *settings])
    return next(filter(None, rates), ""), schedule


def _is_default_horizon(run: FinishedRun, key: str, value: str) -> bool:
    """Return whether a setting of `rate` follows from the run's rounds, which differ by method."""
    rounds = run.get_setting("rounds") or str(run.summary.get("config", {}).get("rounds"))
    if run.get_setting("rate.by_steps") == "true":
        return key in ("by_steps", "at", "rounds", "rate.rounds")
    if key == "at" and rounds.isdecimal():
        return value == f"[{ceil(int(rounds) / 2)},{ceil(3 * int(rounds) / 4)}]"
    return key.endswith("rounds") and value == rounds


def _infer_training_setup(run: FinishedRun) -> dict[str, Any]:
    """Infer the summary's entry `protocol`, which some runs lack; {} unless built in."""
    groups = map(run.summary.get("config", {}).get, ("strategy", "inner"))
    strategy, inner = (one if isinstance(one, dict) else {} for one in groups)
    package, _, name = str(strategy.get("_target_")).partition(".")
    if package != "strategies" or name not in read_strategy_display_names():
        return {}
    protocol = {key: strategy[key] for key in ("weight_decay", "buffers") if key in strategy}
    is_grouped = strategy.get("decayed") == "matrices" and bool(strategy.get("weight_decay"))
    protocol["parameter_groups"] = ["weight_decay=0"] if is_grouped else []
    protocol["clip_norm"] = run.summary["config"].get("clip_norm")
    if run.get_setting("mixing") not in ("", "none"):
        weights = run.get_setting("mixing.weights")
    else:
        weights = strategy.get("weights", "uniform" * (name in _UNIFORM_WEIGHT_STRATEGIES))
    if weights and run.get_setting("privacy") in ("", "none"):
        protocol["weights"] = weights
    default_optimizer = "SGD"
    if "betas" in strategy:
        default_optimizer = "Muon" if "exclude" in strategy else "AdamW"
    choice = run.get_setting("inner")
    names = {"": default_optimizer, "sgd": "SGD", "adam": "Adam", "adamw": "AdamW", "muon": "Muon"}
    protocol["optimizer"] = names.get(choice, choice)
    prefix = "local_" * (name in _NONLOCAL_MOMENTUM_STRATEGIES)
    keys = "momentum", "nesterov"
    return protocol | {key: inner.get(key) or strategy.get(prefix + key) for key in keys}


def _select_settings(run: FinishedRun, group: str) -> Settings:
    """Return the settings of a config group, by their keys within it."""
    prefix = f"{group}."
    return {k.removeprefix(prefix): v for k, v in run.settings.items() if k.startswith(prefix)}
