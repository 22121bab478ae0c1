"""Reconcile the scoring settings, such as the task, that each site infers from its local data."""

from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from fedlocal.data.tables.machines.agreement import parse_data_format_json
from fedlocal.methods.simulation import (
    AnySimulation,
    get_scoring_settings,
    replace_scoring_settings,
)
from fedlocal.objective.scoring.decision import Decision, Scoring
from fedlocal.settings.errors import ConfigError
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


def encode_inferred_scoring(sim: AnySimulation) -> dict[str, Any]:
    """Return the scoring settings that a site has inferred, as a JSON entry for its handshake.

    The settings say how model outputs are scored: the task, the kind of output and the ignored
    target. The result is {} if there was no model output to infer them from.
    """
    decision = get_scoring_settings(sim)
    if decision.is_open:
        return {}
    return {"settings": asdict(decision.scoring)}


def decode_inferred_scoring(data_summary_json: str) -> Decision | None:
    """Read the scoring settings, such as the task, that a site has inferred from its data.

    `data_summary_json` is the JSON data summary in the site's handshake. Return None if it has no
    settings.

    Raises:
        ValueError: The entry is invalid.
    """
    if not (entry := parse_data_format_json(data_summary_json).get("scoring")):
        return None
    try:
        return Decision(Scoring(**entry["settings"]))
    except (KeyError, TypeError, ValueError) as error:
        raise ValueError("the scoring in its handshake cannot be read") from error


def check_scoring_settings_agree(
    sim: AnySimulation, configured: Scoring, data_summaries: Mapping[str, str]
) -> None:
    """Warn if the sites or the server infer different values for an unset scoring setting.

    For example, one site's labels may suggest classification and another's regression.

    `data_summaries` has the JSON data summary from each site's handshake, by site name.

    Raises:
        ConfigError: The values differ, and the run would average the sites' scores.
    """
    decisions = _collect_inferred_scoring(sim, data_summaries)
    for key in (key for key, value in asdict(configured).items() if value is None):
        machines = {getattr(one.scoring, key): name for name, one in reversed(decisions.items())}
        if key != "task":
            # A site that lacks an ignored value cannot infer it, and does not need to.
            machines.pop(None, None)
        if len(machines) < 2:
            continue
        conflict = ", and ".join(
            sorted(f"{name} {key}={value}" for value, name in machines.items())
        )
        message = f"the machines infer different scoring: {conflict}; set scoring.{key} for the run"
        if sim.client_test is not None:
            raise ConfigError(f"{message}, and repeat the command")
        log.warning("%s", message)
        return


def adopt_site_scoring_settings(
    sim: AnySimulation, configured: Scoring, data_summaries: Mapping[str, str]
) -> AnySimulation:
    """Return the simulation with the scoring settings, such as the task, that its sites inferred.

    It is unchanged if the server has an evaluation set from which to infer them itself. Sites that
    contradict the `configured` settings are ignored.
    """
    decisions = _collect_inferred_scoring(sim, data_summaries).values()
    stated = {key: value for key, value in asdict(configured).items() if value is not None}
    # The stored settings of a disconnected site may predate a change of the configuration.
    agreeing = [one for one in decisions if stated.items() <= asdict(one.scoring).items()]
    if _has_evaluation_set(sim) or not agreeing:
        return sim
    adopted = max(agreeing, key=lambda one: one.scoring.ignore_index is not None)
    return replace_scoring_settings(sim, adopted)


def _has_evaluation_set(sim: AnySimulation) -> bool:
    """Return whether the server has a test set or a validation set."""
    return sim.test is not None or sim.validation is not None


def _collect_inferred_scoring(
    sim: AnySimulation, data_summaries: Mapping[str, str]
) -> dict[str, Decision]:
    """Return the scoring settings, such as the task, that each machine inferred from its data.

    `data_summaries` holds each site's JSON data summary by name. The result's keys are "site
    <name>" and "the server"; machines that inferred nothing are omitted.
    """
    decisions = {
        f"site {name}": decode_inferred_scoring(outline) for name, outline in data_summaries.items()
    }
    if _has_evaluation_set(sim) and not get_scoring_settings(sim).is_open:
        decisions["the server"] = get_scoring_settings(sim)
    return {name: decision for name, decision in decisions.items() if decision is not None}
