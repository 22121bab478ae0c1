"""Record which sites have folders of images, whose scaling a pretrained network converts."""

import json

from omegaconf import DictConfig

from fedlocal.config.job import Job
from fedlocal.data.pixels import IMAGENET
from fedlocal.data.tables.machines.agreement import parse_data_format_json
from fedlocal.flower.server.site_registry import SiteRegistry
from fedlocal.flower.sites import Site, format_site_names
from fedlocal.methods.simulation import MethodSimulation
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


def fix_legacy_site_image_scaling(
    job: Job, cfg: DictConfig, registry: SiteRegistry, rounds_done: int
) -> None:
    """Record which sites have images, and warn if their scaling may not suit a pretrained model.

    Versions before 0.7 did not record this, and so did not normalize the sites' images as the
    pretrained weights expect. If such a run is resumed after `rounds_done` rounds, its sites in
    `registry` get the flag `has_images`, which corrects the remaining rounds.
    """
    is_resumed = 0 < rounds_done < job.simulation.rounds
    corrected = list[Site]()
    without_images = list[Site]()
    for partition, greeting in sorted(registry.greetings.items()):
        site = registry.sites[partition]
        if not parse_data_format_json(greeting.machine.outline).get("has_images"):
            without_images.append(site)
        elif rounds_done and not (stored := parse_data_format_json(site.outline)).get("has_images"):
            if is_resumed:
                site.outline = json.dumps(stored | {"has_images": True})
            corrected.append(site)
    if "scaling" in cfg.model or not _needs_non_imagenet_scaling(job):
        return
    if corrected:
        log.warning(
            "the images of %s get the scaling that the pretrained weights expect from round %d on,"
            " and in predictions, which versions before 0.7 omitted; run again in a new folder to"
            " correct all rounds",
            format_site_names(corrected),
            rounds_done + 1,
        )
    if 0 < len(without_images) < len(registry.greetings):
        log.warning(
            "folders of images get the scaling that the pretrained weights expect, but the scaling"
            " at %s is unknown; see docs/deploy/site-data.md",
            format_site_names(without_images),
        )


def _needs_non_imagenet_scaling(job: Job) -> bool:
    """Return whether the model expects an input scaling other than ImageNet's."""
    sim = job.simulation
    model = sim.model if isinstance(sim, MethodSimulation) else sim.objective.model
    return getattr(getattr(model, "image_input", None), "expected", None) not in (None, IMAGENET)
