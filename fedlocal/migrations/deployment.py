"""Migrate the files of a deployment's server and sites, and the states of Flower nodes."""

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from fedlocal.migrations.rules import LOST_CLIENTS_RULE, RULES, has_lost_clients, parse_release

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


def read_earlier_node_states(
    folder: Path,
    run: str,
    node: Any,
    load_records: Callable[[Path], Any],
    list_leaves: Callable[[Any], Iterable[Any]],
) -> dict[tuple[str, int, int], bytes]:
    """Return the states that a node stored in one .npz file up to format 7, by today's keys.

    `node` is the `Node` or `MethodNode` of the run whose token is `run`. `load_records` reads such
    a file in its state folder; the records are empty if there is none.
    """
    records = load_records(folder / f"{run}.npz")
    if "method states" in records:
        named = ((name.split(), array) for name, array in records["method states"].items())
        return {("client", int(k), int(index)): one.numpy().tobytes() for (k, index), one in named}
    if "rounds" not in records:
        return {}

    def count(*parts: Any) -> int:
        return len([*list_leaves(parts)])

    rounds = records["rounds"]
    arrays = [records["kept"][key].numpy() for key in sorted(records["kept"], key=int)]
    if _HAS_RESET_STATES in rounds:
        arrays = _drop_reset_states(arrays, node, count)
    num_leaves = count(node.initial_client_state)
    # All older states precede the newer ones, and an initial state has the round -1.
    client_indices = rounds["older"] + rounds["newer"]
    tables = (
        ("client", 2 * node.clients.tolist(), client_indices, arrays[:num_leaves]),
        ("model", node.model_indices.tolist(), rounds["anchor"], arrays[num_leaves:]),
    )
    return {
        (kind, one, index): b"".join(array[row].tobytes() for array in stacked)
        for kind, ids, indices, stacked in tables
        for row, (one, index) in enumerate(zip(ids, indices, strict=True))
        if index >= 0
    }


def _drop_reset_states(arrays: list[Any], node: Any, count: Callable[..., int]) -> list[Any]:
    """Return a node's arrays without the optimizer states that nodes stored up to 0.4."""
    states = node.initial_client_state
    excess = len(arrays) - count(states, node.initial_global_model)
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


def find_lost_clients(version: str, config: Mapping[str, Any], progress: Any) -> str:
    """Return why a run that an earlier release let go on without a node stops; "" if none did.

    `progress` is that of its checkpoint. The other arguments are as in `find_superseded_site_rule`.
    """
    steps = (record.steps for record in progress.records)
    if parse_release(version) < (0, 11) and has_lost_clients(config, progress.history, steps):
        cause = RULES[LOST_CLIENTS_RULE].cause
        return f"it follows a superseded rule: {cause}. To accept that, state runtime.min_nodes"
    return ""


STEPS = (
    ("node", 5, _mark_reset_states),
    ("requested_steps", 8, lambda content: {"noises": {}} | content),
    ("sites", 8, _migrate_sites),
)
