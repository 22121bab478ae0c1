"""Migrate the files of a deployment's server and sites, and the states of Flower nodes."""

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from fedlocal.migrations.releases import parse_release

Content = dict[str, Any]

# Marks the `rounds` record of a node that also stored the optimizer states which each round resets.
_HAS_RESET_STATES = "has reset optimizer states"


def _migrate_sites(content: Content) -> Content:
    """0.8 counted only the total of the exchanged bytes."""
    if "exchanged" not in content:
        return content
    return content | {"exchanged": {"training": 0, "evaluation": 0} | content["exchanged"]}


def _mark_reset_states(records: Content) -> Content:
    if "rounds" not in records:
        return records
    return records | {"rounds": records["rounds"] | {_HAS_RESET_STATES: True}}


def migrate_node_arrays(
    arrays: list[Any],
    rounds: Mapping[str, Any],
    initial_state: Any,
    list_leaves: Callable[[Any], Iterable[Any]],
) -> list[Any]:
    """Return a node's stored arrays without the optimizer states that nodes stored up to 0.4.

    Args:
        arrays: The leaves of the clients' states and of the global model, in order.
        rounds: The record that was stored with them.
        initial_state: The node's state before the first round, which has the present leaves.
        list_leaves: Lists the tensors of a nested state.
    """
    if _HAS_RESET_STATES not in rounds:
        return arrays

    def count(*parts: Any) -> int:
        return len([*list_leaves(parts)])

    states = initial_state.states
    excess = len(arrays) - count(states, initial_state.anchor)
    # The shared parameters' optimizer comes first; personal parameters have a second one.
    per_optimizer = excess // 2 if count(states.personal.params) else excess
    end = per_optimizer + count(
        states.correction, states.uplink, states.mixing, states.personal.params
    )
    return arrays[per_optimizer:end] + arrays[end + excess - per_optimizer :]


def find_superseded_site_rule(
    version: str, config: Mapping[str, Any], sites: Sequence[Any], has_site_noise: bool
) -> str:
    """Return which leak of an earlier release keeps a deployed run from continuing; "" if none.

    A site's stored outline is that of its first handshake, so it also shows the rules of a run that
    releases up to 0.10 have continued.

    Args:
        version: The version of fedlocal that has computed the run's last round.
        config: The run's stored configuration.
        sites: The run's sites, as in sites.json.
        has_site_noise: Whether the sites add the noise of DP-SGD to their own data.
    """
    if parse_release(version) >= (0, 11):
        return ""
    for site in sites:
        outline = json.loads(site.outline or "{}")
        if has_site_noise and "noise" not in outline:
            return (
                "it began with noise from its seed, so its epsilon does not hold against the server"
                " or the sites"
            )
        if config["evaluate"].get("clients") and site.data_changes and "split" not in outline:
            return (
                f"the data of site {site.name} changed before it recorded its held-out rows, so its"
                " scores may include rows that were trained on"
            )
    return ""


STEPS = (
    ("node", 5, _mark_reset_states),
    ("requested_steps", 8, lambda content: {"noises": {}} | content),
    ("sites", 8, _migrate_sites),
)
