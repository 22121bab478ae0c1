"""Let all jobs of a sweep hold out clients' test examples if one of its methods does."""

from collections.abc import Sequence

from omegaconf import DictConfig

from fedlocal.cli.sweep_jobs import Composer, Job
from fedlocal.config.arguments import select_value
from fedlocal.config.baselines import override_key
from fedlocal.config.errors import instantiate_group
from fedlocal.config.target_lookup import locate_target

_KEY = "evaluate.clients"
# The overrides that choose a method, and so whether it is personalized.
_METHOD_KEYS = ("strategy", "strategy._target_", "companion", "mixing", "experiment")


def share_hold_out(jobs: Sequence[Job], compose: Composer) -> list[list[str]]:
    """Return the jobs with `evaluate.clients=true`, if only some of them would score their clients.

    Otherwise the methods would be compared on different numbers of training examples. A stated
    `evaluate.clients` stays as it is.
    """
    is_stated = any(override_key(one).endswith(_KEY) for job in jobs for one in job)
    by_method = {
        tuple(one for one in job if override_key(one).split("/")[0] in _METHOD_KEYS): job
        for job in reversed(jobs)
    }
    holds_out = set[bool | None]()
    if len(by_method) > 1 and not is_stated:
        holds_out = {_holds_out(cfg) for cfg in map(compose, by_method.values()) if cfg}
    added = [f"{_KEY}=true"] if holds_out == {True, None} else []
    return [[*job, *added] for job in jobs]


def _holds_out(cfg: DictConfig) -> bool | None:
    """Return whether a job scores its clients; None if it does not, and no setting says so."""
    if (stated := select_value(cfg, _KEY)) is not None:
        return stated
    try:
        # Unlike Hydra, it keeps the warnings of an import for the jobs.
        locate_target("strategy", cfg.strategy._target_)
        parts = [instantiate_group(key, cfg.get(key)) for key in ("strategy", "mixing")]
    except Exception:
        # The job reports its own error.
        return None
    companion = select_value(cfg, "companion._target_")
    has_companion = companion is not None and not companion.endswith(".nothing")
    return has_companion or any(getattr(part, "suits_clients", False) for part in parts) or None
