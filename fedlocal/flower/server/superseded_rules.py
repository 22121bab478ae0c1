"""Refuse a stored run that has followed a superseded rule, before the server contacts any site.

Waiting for the sites already rewrites sites.json, and a handshake the files of a node.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

from fedlocal.config.errors import ConfigError
from fedlocal.flower.sites import Site
from fedlocal.jobs.provenance import load_origin
from fedlocal.methods.simulation import AnySimulation, get_device
from fedlocal.migrations.deployment import find_lost_clients, find_superseded_site_rule
from fedlocal.rounds.privacy.sites import SiteAccount
from fedlocal.rounds.progress import is_finished
from fedlocal.runs.checkpoints.checkpoint import load_checkpoint
from fedlocal.runs.record.description import update_data_digest
from fedlocal.runs.record.record import load_record
from fedlocal.runs.resume import add_remedies, find_superseded_data_rule, find_superseded_rule
from fedlocal.runs.trainers import create_trainer
from fedlocal.utils.files.run_layout import CHECKPOINT


def check_follows_present_rules(
    folder: Path,
    sites: Sequence[Site],
    sim: AnySimulation,
    build_for_sites: Callable[[], AnySimulation],
    min_nodes: int | None,
) -> None:
    """Raise ConfigError if a run needs further rounds, and may have followed a superseded rule.

    Args:
        folder: The run's folder.
        sites: Its stored sites.
        sim: The run as it is built without the sites.
        build_for_sites: Builds the run with the sites' row counts.
        min_nodes: The present `runtime.min_nodes`.
    """
    saved = load_checkpoint(folder / CHECKPOINT, get_device(sim))
    if saved is None or is_finished(create_trainer(sim).settings, saved.progress):
        return
    origin = load_origin(folder)
    record = load_record(folder)
    suspects = {*origin.superseded_rules, *(record.superseded_rules if record else ())}
    version = saved.identity.version
    has_site_noise = isinstance(sim.account, SiteAccount)
    reason = find_superseded_site_rule(version, origin.config, sites, has_site_noise)
    if min_nodes is None:
        reason = reason or find_lost_clients(version, origin.config, saved.progress)
    if suspects and not reason:
        sim = build_for_sites()
        saved = saved._replace(identity=update_data_digest(saved.identity, sim))
        reason = find_superseded_data_rule(sim, saved.identity, suspects)
        reason = reason or find_superseded_rule(sim, saved, suspects)
    if reason:
        raise ConfigError(f"{folder}: {add_remedies(reason, version, sim)}")
