"""Let all jobs of a sweep hold out clients' test examples, and aim at them, if one method does."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from omegaconf import DictConfig

from fedlocal.cli.sweep_jobs import Composer, Job
from fedlocal.config.errors import instantiate_group
from fedlocal.config.overrides import override_key, select_value
from fedlocal.config.target_lookup import locate_target

_CLIENTS, _METRIC = "evaluate.clients", "goal.metric"
_CLIENT_ACCURACY = "client_accuracy_mean"
# The overrides that choose a method, and so whether it is personalized.
_METHOD_KEYS = (
    "strategy", "strategy._target_", "companion", "mixing", "experiment", "model.personal",
    "model.buffers",
)  # fmt: skip


class _Scores(NamedTuple):
    """The scores that a job would have outside its sweep.

    Attributes:
        holds_out: Whether it scores its clients; None if it does not, and no setting says so.
        aims_at_clients: Whether its goal is on their accuracy; None without a plain target.
    """

    holds_out: bool | None
    aims_at_clients: bool | None


def share_hold_out(jobs: Sequence[Job], compose: Composer) -> list[list[str]]:
    """Return the jobs with the scoring of their personalized methods, if others would lack it.

    Otherwise the methods would train on different numbers of examples, and stop at targets of
    different metrics. A stated `evaluate.clients` or `goal.metric` stays as it is.
    """
    by_method = {
        tuple(one for one in job if override_key(one).split("/")[0] in _METHOD_KEYS): job
        for job in reversed(jobs)
    }
    configs = map(compose, by_method.values()) if len(by_method) > 1 else ()
    scores = [_find_scores(cfg) for cfg in configs if cfg]
    holds_out = {one.holds_out for one in scores}
    added = list[str]()
    if holds_out == {True, None} and not _is_stated(_CLIENTS, jobs):
        added.append(f"{_CLIENTS}=true")
    has_mixed_goals = {one.aims_at_clients for one in scores} >= {True, False}
    if has_mixed_goals and (added or holds_out == {True}) and not _is_stated(_METRIC, jobs):
        added.append(f"{_METRIC}={_CLIENT_ACCURACY}")
    return [[*job, *added] for job in jobs]


def _is_stated(key: str, jobs: Sequence[Job]) -> bool:
    return any(override_key(one).endswith(key) for job in jobs for one in job)


def _find_scores(cfg: DictConfig) -> _Scores:
    parts = _build_method_parts(cfg)
    companion = select_value(cfg, "companion._target_")
    has_companion = companion is not None and not companion.endswith(".nothing")
    has_companion |= any(getattr(part, "companion", None) is not None for part in parts)
    suits_clients = has_companion or any(getattr(part, "suits_clients", False) for part in parts)
    stated = select_value(cfg, _CLIENTS)
    metric = select_value(cfg, _METRIC)
    aims = metric == _CLIENT_ACCURACY if metric else has_companion and not cfg.get("privacy")
    # Patience never selects on the clients' test examples by default.
    has_patience = bool(select_value(cfg, "goal.patience"))
    has_goal = select_value(cfg, "goal.target") is not None and not has_patience
    return _Scores(
        (suits_clients or None) if stated is None else stated, aims if has_goal else None
    )


def _build_method_parts(cfg: DictConfig) -> list[Any]:
    try:
        # Unlike Hydra, it keeps the warnings of an import for the jobs.
        locate_target("strategy", cfg.strategy._target_)
        return [instantiate_group(key, cfg.get(key)) for key in ("strategy", "mixing")]
    except Exception:
        # The job reports its own error.
        return []
