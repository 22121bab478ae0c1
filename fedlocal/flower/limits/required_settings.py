"""Check runs and requests against `allow.require`, `allow.preparation` and `allow.least_rows`.

`allow.require` is the site's list of conditions on settings, such as "batch_size>=32".
"""

import operator
from collections.abc import Iterator
from dataclasses import replace
from math import inf
from typing import Any, NoReturn

from omegaconf import DictConfig, ListConfig, OmegaConf

from fedlocal.data.clients.batches import get_client_batch_size, is_per_client_batch_size
from fedlocal.data.tables.public import PublicKnowledge, read_public_column_metadata
from fedlocal.flower.limits.settings import REQUIREMENT, Limits
from fedlocal.flower.protocol.refusals import Declined, log_and_redact_error
from fedlocal.methods.simulation import AnySimulation, MethodSimulation, get_scoring_settings
from fedlocal.objective.scoring.decision import Scoring
from fedlocal.rounds.cohorts.cohort import count_distinct_loss_examples
from fedlocal.rounds.run_state import RoundPlan
from fedlocal.rounds.simulation import Simulation
from fedlocal.settings.compose import ComposedConfig
from fedlocal.utils.arrays import IntArray

# This key is compared with the noise that the site adds, which it may have calibrated.
NOISE_SETTING = "privacy.noise"
# Keys of `dataset=on_nodes` that add to its preprocessing file.
_PREPROCESSING_KEYS = ("group", "missing", "units", "positive", "indicators")
_COMPARISONS = {">=": operator.ge, "<=": operator.le}

# Ratio of class weights from which a loss is in effect that of some classes only.
_MAX_CLASS_WEIGHT_RATIO = 100


def check_config_meets_site_rules(composed: ComposedConfig, limits: Limits) -> None:
    """Raise Declined if the run's configuration, including defaults, violates `allow.require`.

    The DP noise multiplier and per-client batch sizes are checked later, once they are known.
    """
    keys = (key for key, _, _ in _parse_requirements(limits) if key != NOISE_SETTING)
    for key in dict.fromkeys(keys):
        value = composed.choices.get(key, OmegaConf.select(composed.cfg, key))
        # `check_batch_sizes` judges a list, once the site's clients are known.
        if not (key == "batch_size" and is_per_client_batch_size(value)):
            check_setting_value_allowed(key, value, limits)
        if key == "rounds" and composed.cfg.runtime.get("arrivals") == "real":
            num_updates = composed.cfg.rounds * (composed.cfg.K or 1)
            try:
                check_setting_value_allowed("rounds", num_updates, limits)
            except Declined as error:
                raise Declined(
                    f"{error}: with runtime.arrivals=real, one site may send all K updates of each"
                    " round"
                ) from error


def check_batch_sizes(sim: AnySimulation, clients: IntArray, limits: Limits) -> None:
    """Raise Declined if the batch size of one of the site's clients violates `allow.require`."""
    batch_size = sim.batch_size if isinstance(sim, Simulation) else sim.data.batch_size
    for size in {get_client_batch_size(batch_size, client) for client in clients}:
        check_setting_value_allowed("batch_size", size or 0, limits)


def check_round_plan_allowed(sim: AnySimulation, plan: RoundPlan, limits: Limits) -> None:
    """Raise Declined if a request's round, local steps or learning rates break `allow.require`.

    Each request is checked, because other settings or the server can make the actual values differ
    from the configured `rounds`, `H` (local steps) and `lr`.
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


def check_setting_value_allowed(key: str, value: Any, limits: Limits) -> None:
    """Raise Declined if a setting's value violates a condition of `allow.require` on its key."""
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
        # For the other keys, false could name a class or a column.
        is_off = key == "indicators" and dataset[key] is False
        if not (dataset[key] is None or dataset[key] == [] or is_off):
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


def _parse_requirements(limits: Limits) -> Iterator[tuple[str, ...]]:
    """Yield (key, operator, value) for each of a site's conditions, such as "batch_size>=32"."""
    return (match.groups() for text in limits.require if (match := REQUIREMENT.fullmatch(text)))


def check_class_weight_imbalance(loss: DictConfig, min_rows: int) -> None:
    """Raise Declined if the loss ignores a class, or its class weights differ over 100-fold.

    The site releases only losses over at least `min_rows` examples, and such a loss may in effect
    cover fewer. The examples are not actually counted, because that would reveal the labels.
    """
    ignored = loss.get("ignore_index")
    weights = loss.get("class_weights")
    if isinstance(ignored, int) and ignored >= 0:
        _raise_too_few_rows(
            min_rows, "a loss that ignores a class may have", "omit loss.ignore_index"
        )
    if (positive := loss.get("pos_weight")) is not None:
        weights = [1, *positive] if isinstance(positive, ListConfig) else [1, positive]
    if isinstance(weights, list | ListConfig) and max(weights) > _MAX_CLASS_WEIGHT_RATIO * min(
        weights
    ):
        advice = f"keep the class weights within a factor of {_MAX_CLASS_WEIGHT_RATIO}"
        _raise_too_few_rows(min_rows, "a loss with these weights may in effect have", advice)


def check_no_targets_ignored(sim: AnySimulation, scoring: Scoring, min_rows: int) -> None:
    """Raise Declined if `scoring.ignore_index` could exclude real targets from the evaluation.

    The site releases only metrics over at least `min_rows` examples, which such a setting could
    undercut. A negative index is allowed in classification, where it matches no class.
    """
    if scoring.ignore_index is None:
        return
    if scoring.ignore_index >= 0 or not get_scoring_settings(sim).has_classes:
        _raise_too_few_rows(
            min_rows, "a score that ignores a target may have", "omit scoring.ignore_index"
        )


def check_min_rows_per_metric(sim: AnySimulation, clients: IntArray, min_rows: int) -> None:
    """Raise Declined if a metric of one of these clients could cover under `min_rows` examples.

    A site sets this minimum to protect individual examples. It applies to each non-empty held-out
    set and, for a `fedlocal.Method`, also to the batches and the evaluated training loss.
    """
    tests = sim.client_test
    if tests is not None and any(0 < len(tests.rows[client]) < min_rows for client in clients):
        advice = "raise evaluate.client_fraction, or give evaluate.clients=false"
        _raise_too_few_rows(min_rows, "its held-out set has", advice)
    if isinstance(sim, MethodSimulation):
        # Its hooks decide how many batches a loss covers.
        if (sim.data.widths[clients] < min_rows).any():
            _raise_too_few_rows(min_rows, "a batch of this method has", "raise batch_size")
        if sim.batch_order == "replacement" and min_rows > 1:
            _raise_too_few_rows(
                min_rows, "a batch of batch_order=replacement may have", "use batch_order=epoch"
            )
        if 0 < sim.evaluate.train_examples < min_rows * len(sim.clients):
            _raise_too_few_rows(
                min_rows, "its train_loss may have", "give evaluate.train_examples=0"
            )


def check_min_rows_per_train_loss(
    sim: Simulation, plan: RoundPlan, batch_positions: IntArray | None, min_rows: int
) -> None:
    """Raise Declined if a client's training loss in a round would cover too few examples.

    `batch_positions` has each client's position in its batches; None with `batch_order=round`.
    """
    if len(plan.members) == 0:
        return
    if min(count_distinct_loss_examples(sim, plan, batch_positions)) < min_rows:
        advice = "raise H or batch_size, or give privacy=example, which sends no loss"
        _raise_too_few_rows(min_rows, "the loss of this round has", advice)


def _raise_too_few_rows(min_rows: int, subject: str, advice: str) -> NoReturn:
    """Raise Declined because a loss or metric covers fewer examples than the site allows.

    The message reads "its rule allow.least_rows needs {min_rows} rows, and {subject} fewer;
    {advice}", so `subject` is a phrase such as "a batch has".
    """
    raise Declined(
        f"its rule allow.least_rows needs {min_rows} rows, and {subject} fewer; {advice}"
    )
