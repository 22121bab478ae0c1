"""Track the sites' local data on the server: row counts, late sites, and changed data."""

from collections.abc import Sequence
from copy import deepcopy
from dataclasses import replace
from math import ceil

import torch
from omegaconf import DictConfig, open_dict

from fedlocal.builders.job import Job
from fedlocal.builders.run import build
from fedlocal.data.loaders.nodes.row_sides import IMMOVABLE, MIXED_GROUP, UNRECOGNIZED
from fedlocal.data.pixels import IMAGENET
from fedlocal.data.tables.machines.agreement import (
    add_schema_to_summary,
    parse_data_format_json,
    read_schema,
    warn_of_data_format_differences,
)
from fedlocal.flower.engine.runtime import has_secure_aggregation
from fedlocal.flower.protocol.handshake import (
    RECORDED,
    TOO_FEW,
    UNPROVEN,
    HandshakeReply,
    describe_data_change,
    read_split_status,
)
from fedlocal.flower.protocol.sites import Site, format_site_names, has_default_names
from fedlocal.flower.server.site_noise import account_for_site_dp_noise
from fedlocal.flower.server.site_registry import SiteRegistry
from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.rounds.cohorts.client_table import ClientTable
from fedlocal.rounds.privacy.example import SiteAccount
from fedlocal.rounds.run_state import init_compact_server
from fedlocal.settings.errors import ConfigError
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.trees import leaves

log = get_logger(__name__)

_REASONS = {
    UNRECOGNIZED: (
        "its data have changed, and too few of its rows are recognized as held out or as training"
        " rows. This also happens if a site's function fits a scaling or a vocabulary to the data."
        " Restore the data"
    ),
    MIXED_GROUP: (
        "its data have changed, and a group now has both held-out rows and rows that the run has"
        " trained on. Remove that group or restore the data"
    ),
    IMMOVABLE: (
        "its data have changed, and rows have moved between its training set and its test set,"
        " which are read in different ways. Return each row to its earlier set"
    ),
    TOO_FEW: (
        "its data have changed, and fewer held-out rows remain than its rule allow.least_rows"
        " needs. Restore the data"
    ),
}


class DataChanged(Exception):
    """Signals that a site has joined or its data have changed, so the server rebuilds the job."""


def list_sites_with_changed_data(registry: SiteRegistry) -> list[tuple[Site, HandshakeReply]]:
    """Return (site, latest handshake) for connected sites whose data or split may have changed."""
    pairs = ((registry.sites[p], greeting) for p, greeting in sorted(registry.greetings.items()))
    return [
        (site, greeting)
        for site, greeting in pairs
        if _has_data_changed(site, greeting) or _explain_possible_split_change(site, greeting)
    ]


def check_data_changes(job: Job, registry: SiteRegistry, rounds_done: int) -> None:
    """Raise ConfigError if a site's data have changed and the run cannot continue with them.

    `rounds_done` is the number of completed rounds.
    """
    changed = [
        (site, greeting)
        for site, greeting in list_sites_with_changed_data(registry)
        if site.examples
    ]
    if not changed:
        return
    for site, greeting in changed:
        if reason := _explain_possible_split_change(site, greeting):
            raise ConfigError(
                f"the run stops, because site {site.name} cannot keep its split: {reason}. Then"
                " repeat the command to resume, or start a new run in another folder with another"
                " seed"
            )
    if has_secure_aggregation(job):
        reason = "Masked sums from before and after the change could reveal that site's update"
    elif job.simulation.account is not None:
        reason = "The privacy account holds only for the data that the run began with"
    elif rounds_done and _has_per_client_state(job.simulation):
        reason = (
            "The method keeps a state for each client, which was computed from the earlier data"
        )
        if all(parse_data_format_json(site.outline).get("tested") for site, _ in changed):
            reason = (
                "The change may be in the test set or in the training set. The server cannot tell"
                " which, and this method cannot continue with another training set"
            )
    else:
        return
    changes = "; ".join(_describe_site_data_change(site, greeting) for site, greeting in changed)
    raise ConfigError(
        f"{changes}. {reason}, so the run stops. Restore the data and repeat the command to"
        " resume, or start a new run in another folder with another seed"
    )


def update_site_data_metadata(registry: SiteRegistry, rounds_done: int) -> None:
    """Update the registry's sites to the row counts, data versions and schemas they last reported.

    Changed data and late joins are logged as happening after round `rounds_done`.
    """
    for site, greeting in list_sites_with_changed_data(registry):
        rows = greeting.machine.examples
        change = {"after_round": rounds_done, "rows_before": site.examples, "rows_after": rows}
        if site.examples:
            notice = _describe_site_data_change(site, greeting)
            log.warning("%s; the run continues with the new data", notice)
            # A server that was killed before its next checkpoint sees the change again.
            if change not in site.data_changes:
                site.data_changes.append(change)
        elif rounds_done:
            log.warning("site %s joins after round %d with %d rows", site.name, rounds_done, rows)
        site.examples = rows
        site.data_version = greeting.data_version
        site.outline = greeting.machine.outline
    update_site_schemas(registry)


def update_site_schemas(registry: SiteRegistry) -> None:
    """Store the data schema from each connected site's handshake in the registry.

    Warn if the schemas differ between the sites, or from that of the server's test set.
    """
    for partition, greeting in registry.greetings.items():
        site = registry.sites[partition]
        site.outline = add_schema_to_summary(site.outline, read_schema(greeting.machine.outline))
    outlines = {f"site {site.name}": site.outline for site in registry.sites}
    warn_of_data_format_differences({"the server": registry.outline} | outlines)


def warn_of_unknown_image_scaling(job: Job, cfg: DictConfig, registry: SiteRegistry) -> None:
    """Warn if only some sites have folders of images, whose scaling a pretrained model converts."""
    sim = job.simulation
    model = sim.model if isinstance(sim, MethodSimulation) else sim.objective.model
    expected = getattr(getattr(model, "image_input", None), "expected", None)
    others = [
        registry.sites[partition]
        for partition, greeting in sorted(registry.greetings.items())
        if not parse_data_format_json(greeting.machine.outline).get("has_images")
    ]
    is_converted = "scaling" not in cfg.model and expected not in (None, IMAGENET)
    if is_converted and 0 < len(others) < len(registry.greetings):
        log.warning(
            "folders of images get the scaling that the pretrained weights expect, but the scaling"
            " at %s is unknown; see docs/deploy/site-data.md",
            format_site_names(others),
        )


def explain_need_for_row_counts(sim: AnySimulation) -> str:
    """Return why a run cannot start before it knows every site's row count; "" if it can."""
    if sim.clients.here is None:
        return ""
    if isinstance(sim, MethodSimulation):
        return "setup_server may read the row count of every site"
    if sim.account is not None:
        return "the privacy account needs the row count of every site"
    counts = torch.tensor([1.0, 2.0])
    first, second = sim.strategy.mixing.weigh(counts, torch.ones_like(counts))
    if first != second and _has_per_client_state(sim):
        return (
            "the method's state is weighted by the row counts of all sites, unless"
            " strategy.weights=uniform"
        )
    return ""


def rebuild_with_row_counts(
    job: Job, cfg: DictConfig, sites: Sequence[Site]
) -> tuple[Job, DictConfig]:
    """Return the job and its configuration with the sites' row counts and names.

    Epochs and weights depend on the counts. A site that is yet to join counts as one example.

    Raises:
        ConfigError: There are more or fewer sites with data than clients.
    """
    if any(site.examples for site in sites):
        cfg = _add_site_metadata_to_config(cfg, sites)
        job = _add_image_class_names(build(cfg), sites)
        if isinstance(job.simulation.account, SiteAccount):
            job = replace(
                job, simulation=account_for_site_dp_noise(job.strategy_simulation, cfg, sites)
            )
    clients = job.simulation.clients
    names = tuple(site.name for site in sites)
    if len(clients) == len(sites) and clients.names is None and not has_default_names(sites):
        named = replace(clients, names=names)
        sim = job.simulation
        if isinstance(sim, MethodSimulation):
            job = replace(job, simulation=replace(sim, data=replace(sim.data, clients=named)))
        else:
            job = replace(job, simulation=replace(sim, clients=named))
    return job, cfg


def _add_image_class_names(job: Job, sites: Sequence[Site]) -> Job:
    """Return the job with the image class names that the sites report, to label predictions.

    The first site with the expected number of classes is used. A job without images is unchanged.
    """
    if job.images is None or (reading := job.images.reading) is None:
        return job
    lists = (tuple(parse_data_format_json(site.outline).get("classes", ())) for site in sites)
    names = next((one for one in lists if len(one) == len(reading.classes)), reading.classes)
    return replace(job, images=replace(job.images, reading=replace(reading, classes=names)))


def _add_site_metadata_to_config(cfg: DictConfig, sites: Sequence[Site]) -> DictConfig:
    """Return a copy of the config whose `dataset` group has what the sites report on their data.

    These are each site's numbers of rows and of test rows, whether any site has images, and which
    preprocessing statistics were fitted to local data.

    Raises:
        ConfigError: The number of sites differs from the number of clients, `K`.
    """
    if len(sites) != cfg.K:
        raise ConfigError(
            f"{len(sites)} SuperNodes hold local data, and each is one client; give"
            f" K={len(sites)} instead of K={cfg.K}"
        )
    cfg = deepcopy(cfg)
    examples = [site.examples or 1 for site in sites]
    outlines = [parse_data_format_json(site.outline if site.examples else "") for site in sites]
    with open_dict(cfg.dataset):
        cfg.dataset.sizes = examples
        if any(outline.get("has_images") for outline in outlines):
            cfg.dataset.has_images = True
        learnt = (what for outline in outlines for what in outline.get("learnt", []))
        cfg.dataset.learnt = [*dict.fromkeys(learnt)]
        tested = [outline.get("tested") for outline in outlines]
        if any(count is not None for count in tested):
            # Without groups, a site holds out this fraction, but trains on at least one example.
            fraction = cfg.evaluate.client_fraction
            cfg.dataset.tested = [
                min(ceil(fraction * n) if count is None else max(count, 0), n - 1)
                for n, count in zip(examples, tested, strict=True)
            ]
    return cfg


def _has_per_client_state(sim: AnySimulation) -> bool:
    """Return whether the strategy keeps per-client state, on the clients or on the server."""
    if isinstance(sim, MethodSimulation):
        # Its hooks may keep anything.
        return True
    client = sim.init_client_state()
    count = len(sim.clients)
    if any(True for _ in leaves((client.correction, client.mixing, client.uplink))):
        return True
    server = init_compact_server(sim.strategy, sim.start, count, sim.averaged_buffers)
    tables = leaves((server.correction, server.mixing))
    return any(
        isinstance(one, ClientTable) or one.shape == (count, len(sim.start)) for one in tables
    )


def _describe_site_data_change(site: Site, handshake: HandshakeReply) -> str:
    """Return a message that a site's data have changed, given its latest handshake reply."""
    change = describe_data_change(site.examples, handshake.machine.examples)
    return f"the data of site {site.name} have changed: {change}"


def _has_data_changed(site: Site, handshake: HandshakeReply) -> bool:
    """Return whether a site's handshake reports another row count or data version than stored."""
    reported = handshake.machine.examples, handshake.data_version
    return (site.examples, site.data_version) != reported


def _explain_possible_split_change(site: Site, handshake: HandshakeReply) -> str:
    """Return why a site's train/test split may have changed, with the remedy; "" if it is valid."""
    status = read_split_status(handshake.machine.outline)
    if not site.examples or status in ("", RECORDED):
        return ""
    if status in _REASONS:
        return _REASONS[status]
    lost = "it has lost its record of the held-out rows. Restore the site's state folder"
    if site.data_changes:
        return lost
    if _has_data_changed(site, handshake):
        return f"{lost}, or the data that the run began with"
    if status == UNPROVEN:
        return f"{lost}, or confirm there that the data are unchanged, as the site's log describes"
    return ""
