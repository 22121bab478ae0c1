"""Ask nodes with local data for their numbers of examples and their preprocessing."""

from math import ceil

from omegaconf import DictConfig, open_dict

from fedlocal.config.build import Job, build
from fedlocal.data.tables.machines.agreement import check_alike, outline, read_outline
from fedlocal.flower.transport import Machine


def build_with_counts(job: Job, cfg: DictConfig, machines: tuple[Machine, ...]) -> Job:
    """Return the job with the number of examples on each node; epochs and weights depend on it.

    Args:
        job: The job as it was built before the nodes were known.
        cfg: Its configuration.
        machines: The nodes; nodes without local data report no examples.

    Raises:
        ValueError: There are more or fewer nodes with data than clients, or two of them read their
            data differently.
    """
    examples = [machine.examples for machine in machines]
    if not any(examples):
        return job
    if len(examples) != cfg.K:
        raise ValueError(
            f"{len(examples)} SuperNodes hold local data, and each is one client; give"
            f" K={len(examples)} instead of K={cfg.K}"
        )
    outlines = {f"partition {machine.partition}": machine.outline for machine in machines}
    check_alike(outlines | {"the server": outline(job.preparation)})
    with open_dict(cfg.dataset):
        cfg.dataset.sizes = examples
        told = [read_outline(text) for text in outlines.values()]
        cfg.dataset.learnt = [*dict.fromkeys(what for e in told for what in e.get("learnt", []))]
        tested = [each.get("tested") for each in told]
        if any(count is not None for count in tested):
            # Without groups a machine sets aside its share, and keeps one example.
            share = cfg.evaluate.client_fraction
            cfg.dataset.tested = [
                min(ceil(share * n) if count is None else max(count, 0), n - 1)
                for n, count in zip(examples, tested, strict=True)
            ]
    return build(cfg)
