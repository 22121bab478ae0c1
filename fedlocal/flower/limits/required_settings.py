"""Check a run and its requests against `allow.require` and `allow.preparation`."""

import operator
from collections.abc import Iterator
from dataclasses import replace
from math import inf
from typing import Any

from omegaconf import DictConfig, OmegaConf

from fedlocal.config.compose import ComposedConfig
from fedlocal.data.clients.batches import get_client_batch_size, is_per_client_batch_size
from fedlocal.data.tables.public import PublicKnowledge, read_public_column_metadata
from fedlocal.flower.limits.settings import REQUIREMENT, Limits
from fedlocal.flower.refusals import Declined, log_and_redact_error
from fedlocal.methods.simulation import AnySimulation
from fedlocal.rounds.run_state import RoundPlan
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.arrays import IntArray

# This key is compared with the noise that the site adds, which it may have calibrated.
NOISE_SETTING = "privacy.noise"
# Keys of `dataset=on_nodes` that add to its preprocessing file.
_PREPROCESSING_KEYS = ("group", "missing", "units", "positive", "indicators")
_COMPARISONS = {">=": operator.ge, "<=": operator.le}


def check_config_meets_site_rules(composed: ComposedConfig, limits: Limits) -> None:
    """Raise Declined if the run's configuration, including defaults, violates `allow.require`.

    `allow.require` is the site's list of conditions on settings, such as "batch_size>=32". The DP
    noise multiplier and per-client batch sizes are skipped here, and checked once they are known.
    """
    for key in dict.fromkeys(
        key for key, _, _ in _parse_requirements(limits) if key != NOISE_SETTING
    ):
        value = composed.choices.get(key, OmegaConf.select(composed.cfg, key))
        # `check_batch_sizes` judges a list, once the site's clients are known.
        if not (key == "batch_size" and is_per_client_batch_size(value)):
            check_setting_value_allowed(key, value, limits)
        if key == "rounds" and composed.cfg.runtime.get("arrivals") == "real":
            _check_updates_against_round_limit(composed.cfg.rounds * (composed.cfg.K or 1), limits)


def check_batch_sizes(sim: AnySimulation, clients: IntArray, limits: Limits) -> None:
    """Raise Declined if the batch size of one of the site's clients violates `allow.require`.

    `allow.require` is the site's list of conditions on settings, such as "batch_size>=32".
    """
    batch_size = sim.batch_size if isinstance(sim, Simulation) else sim.data.batch_size
    for size in {get_client_batch_size(batch_size, client) for client in clients}:
        check_setting_value_allowed("batch_size", size or 0, limits)


def check_round_plan_allowed(sim: AnySimulation, plan: RoundPlan, limits: Limits) -> None:
    """Raise Declined if a request's round, local steps or learning rates break `allow.require`.

    `allow.require` is the site's list of conditions on settings, such as "rounds<=100". Each
    request is checked, because other settings or the server can make the actual values differ from
    the configured `rounds`, `H` (local steps) and `lr`.
    """
    if not limits.require or len(plan.members) == 0:
        return
    if plan.round_index >= sim.rounds:
        check_setting_value_allowed("rounds", plan.round_index + 1, limits)
    if isinstance(sim, Simulation):
        requested = {"H": plan.steps, "lr": sim.compute_learning_rates(plan)}
    elif (lr_schedule := sim.protocol.rate) is not None:
        max_steps = int(plan.steps.max(initial=1))
        requested = {"lr": lr_schedule.at(plan.round_index, plan.first_step, max_steps)}
    else:
        return
    for key, values in requested.items():
        for value in (values.min(), values.max()):
            check_setting_value_allowed(key, value.item(), limits)


def _check_updates_against_round_limit(count: int, limits: Limits) -> None:
    """Raise Declined if `count` updates violate the site's condition on the number of rounds.

    In an asynchronous run, one fast site may send all updates of every round. So the run's total
    number of updates is checked as if it were the setting `rounds`.
    """
    try:
        check_setting_value_allowed("rounds", count, limits)
    except Declined as error:
        raise Declined(
            f"{error}: with runtime.arrivals=real, one site may send all K updates of each round"
        ) from error


def check_setting_value_allowed(key: str, value: Any, limits: Limits) -> None:
    """Raise Declined if a setting's value violates the site's rule `allow.require`.

    `allow.require` is the site's list of conditions on settings, such as "batch_size>=32". Only the
    conditions on `key` are checked.
    """
    for _, relation, wanted in (one for one in _parse_requirements(limits) if one[0] == key):
        if relation == "=":
            is_met = value == OmegaConf.from_dotlist([f"value={wanted}"]).value or value == wanted
        else:
            # A full batch is larger than any other.
            number = inf if key == "batch_size" and not value else value
            is_met = type(number) in (int, float) and _COMPARISONS[relation](number, float(wanted))
        if not is_met:
            actual = f"no value for {key}" if value is None else f"{key}={value}"
            raise Declined(
                f"its rule allow.require needs {key}{relation}{wanted}, and the run has {actual}"
            )


def check_pinned_preprocessing(dataset: DictConfig, limits: Limits) -> None:
    """Raise Declined unless a run's dataset config uses only the preprocessing that the site fixed.

    A site pins a preprocessing file with the key `allow.preparation` in its node.toml. The run must
    use a copy of that file, and must set no further preprocessing options.
    """
    rule = "its rule allow.preparation"
    if dataset.get("_target_") != "fedlocal.data.on_nodes":
        raise Declined(f"{rule} needs dataset=on_nodes")
    for key in _PREPROCESSING_KEYS:
        if not (
            dataset[key] is None
            or dataset[key] == []
            or _disables_missing_indicators(key, dataset[key])
        ):
            raise Declined(f"{rule} takes the preprocessing from its own file; omit dataset.{key}")
    try:
        pinned = read_pinned_preprocessing(limits)
    except (ValueError, OSError) as error:
        raise Declined(
            f"the file of {rule} cannot be used: {log_and_redact_error(error)}"
        ) from error
    if pinned.learnt:
        # The file is a columns.json, which the handshake compares with the server's.
        if dataset.preparation is not None:
            raise Declined(f"{rule} needs a copy of the site's pinned file as dataset.columns")
        return
    requested = dataset.preparation and replace(
        read_public_column_metadata(dataset.preparation), name=pinned.name
    )
    if requested != pinned:
        raise Declined(f"{rule} needs a copy of the site's pinned file as dataset.preparation")


def read_pinned_preprocessing(limits: Limits) -> PublicKnowledge:
    """Read the preprocessing file that the site requires all runs to use (`allow.preparation`).

    Raises:
        OSError, ValueError: The file is unreadable or names no target column, or it holds
            statistics of the data although the site has a privacy budget.
    """
    pinned = read_public_column_metadata(limits.preparation)
    pinned.require_target()
    if limits.epsilon and pinned.learnt:
        raise ValueError(
            f"{limits.preparation} holds statistics of rows, and a budget needs public knowledge;"
            " docs/methods/privacy.md shows how to write such a file"
        )
    return pinned


def _disables_missing_indicators(key: str, value: object) -> bool:
    """Return whether a dataset setting is `indicators=false` (no missing-value indicators)."""
    # For the other keys, false could name a class or a column.
    return key == "indicators" and value is False


def _parse_requirements(limits: Limits) -> Iterator[tuple[str, ...]]:
    """Yield (key, operator, value) for each of a site's conditions, such as "batch_size>=32"."""
    return (match.groups() for text in limits.require if (match := REQUIREMENT.fullmatch(text)))
