"""Build the algorithm, the environment and the scoring of a run's definition from its settings."""

from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from typing import Any, ClassVar

import torch
from omegaconf import DictConfig, OmegaConf

from fedlocal.api.definition import Algorithm, Environment
from fedlocal.builders.components import build_personalized_model_trainer
from fedlocal.builders.partitions_used import Partition
from fedlocal.builders.run_length import choose_limits
from fedlocal.data.dataset import Dataset
from fedlocal.methods.method import Method
from fedlocal.methods.protocol import RunProtocol
from fedlocal.objective import StepOptions
from fedlocal.objective.augment import NoAugment
from fedlocal.objective.metrics import Evaluated, MeanAbsoluteError, MeanSquaredError, Metric
from fedlocal.objective.scoring.decision import Scoring
from fedlocal.rounds.clock import Clock
from fedlocal.rounds.clock.arrivals import RealClock, StoredClock
from fedlocal.rounds.evaluations.columns import FILE_UNITS_SUFFIX
from fedlocal.rounds.goal import choose_selection_column
from fedlocal.rounds.interfaces import Runtime
from fedlocal.rounds.privacy.base import GaussianNoise
from fedlocal.settings.overrides import flatten_unresolved
from fedlocal.settings.search import is_goal_metric_stated
from fedlocal.settings.targets import build_entries, instantiate_group, instantiate_optional
from fedlocal.slots import Guarantee
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import did_you_mean
from fedlocal.utils.run_warnings import get_logger, log_warning_once

log = get_logger(__name__)

DTYPES = {"float32": torch.float32, "float64": torch.float64}


def build_algorithm(
    cfg: DictConfig, strategy: Strategy | Method, protocol: RunProtocol
) -> Algorithm:
    """Bundle a strategy with the configured rounds, batching, client sampling and privacy.

    `protocol` holds the training settings, such as the client optimizer and upload compression,
    that the run applies for a user-defined `Method`.
    """
    privacy = instantiate_optional(cfg, "privacy")
    rounds, max_steps = choose_limits(cfg, strategy)
    if max_steps and isinstance(privacy, GaussianNoise):
        # The run counts the rounds that it takes.
        is_default = OmegaConf.is_interpolation(cfg.privacy, "rounds")
        privacy = replace(privacy, rounds=None) if is_default else privacy
    # Two masked sums must not repeat the same batches.
    has_masks = cfg.batch_order == "auto" and cfg.runtime.get("secure_aggregation")
    augment = instantiate_group("augment", cfg.augment) or NoAugment()
    is_strategy = isinstance(strategy, Strategy)
    return Algorithm(
        strategy=strategy,
        rounds=rounds,
        max_steps=max_steps,
        batch_size=cfg.batch_size,
        batch_order="round" if has_masks else cfg.batch_order,
        participation=cfg.participation,
        seed=cfg.seed,
        steps=StepOptions(augment, cfg.precision, cfg.clip_norm, cfg.accumulate),
        mixing=instantiate_optional(cfg, "mixing"),
        sampling=instantiate_optional(cfg, "sampling"),
        privacy=privacy,
        companion=build_personalized_model_trainer(cfg, strategy) if is_strategy else None,
        protocol=protocol,
        default_weights="uniform" if is_strategy and _masks_signs(cfg, strategy) else "examples",
    )


def _masks_signs(cfg: DictConfig, strategy: Strategy) -> bool:
    """Return whether secure aggregation sums updates of one adaptive step, which are signs.

    A sum with unequal weights would reveal the signs of every site, so the sites refuse it.
    """
    if not cfg.runtime.get("secure_aggregation") or strategy.sends_gradients:
        return False
    return strategy.period.steps_in(1) == 1 and Guarantee.LINEAR_STEPS in strategy.inner.breaks


def fill_evaluation_defaults(
    cfg: DictConfig, algorithm: Algorithm, partition: Partition, is_remote: bool
) -> None:
    """Replace a null `evaluate.clients` or `goal.metric` in `cfg` by the algorithm's default.

    This must happen before the simulation is built, since other settings may refer to them, as in
    `checkpoint.best=${goal.metric}`. Whether clients are evaluated by default depends on their
    sizes in `partition`, and on whether their examples are on other machines (`is_remote`).
    """
    if cfg.evaluate.clients is None:
        sizes = [len(rows) for rows in partition]
        cfg.evaluate.clients = algorithm.needs_client_evaluation(sizes, is_remote)
    if is_goal_metric_stated(cfg):
        return
    column = cfg.goal.metric or algorithm.choose_goal_column(cfg.evaluate.clients)
    if cfg.goal.get("patience") is not None:
        # The built run knows its sets and its task.
        column = None
    elif flatten_unresolved(cfg.checkpoint).get("best") == "${goal.metric}":
        # The built run refuses a column that it lacks.
        column = choose_selection_column(
            "checkpoint.best", column, has_validation=True, has_classes=True
        )
    cfg.goal.metric = column


def build_environment(cfg: DictConfig, runtime: Runtime, has_engine: bool) -> Environment:
    """Build a run's device, and its simulated clock, faults and attacks.

    `runtime` executes the clients' local steps, in an engine such as Flower's if it `has_engine`.
    """
    if cfg.dtype not in DTYPES:
        raise ValueError(f"dtype must be one of {', '.join(DTYPES)}, got {cfg.dtype!r}")
    if cfg.spill is not None and has_engine:
        raise ValueError(
            f"spill={cfg.spill} offloads client states in this process to disk, but with"
            " runtime=flower the nodes keep the states in their own files; leave spill=null"
        )
    clock = instantiate_group("clock", cfg.clock)
    if cfg.runtime.get("arrivals") == "real":
        if isinstance(clock, StoredClock):
            raise ValueError(
                "clock=arrivals follows a stored order; leave runtime.arrivals=real out"
            )
        if clock != Clock():
            log_warning_once(
                log, "clock has no effect, because runtime.arrivals=real measures the times"
            )
        clock = RealClock()
    return Environment(
        runtime=runtime,
        device=cfg.device,
        dtype=DTYPES[cfg.dtype],
        clock=clock,
        faults=instantiate_group("faults", cfg.faults),
        deadline=instantiate_group("deadline", cfg.deadline),
        spill=cfg.spill,
        guard=instantiate_group("guard", cfg.guard),
        attack=instantiate_optional(cfg, "attack"),
        availability=instantiate_optional(cfg, "availability"),
        extensions=[*build_entries(cfg, "extensions").values()],
    )


def build_scoring(cfg: DictConfig) -> Scoring:
    """Build the settings of the optional keys `scoring.*`; raise ValueError for an invalid one."""
    given = cfg.get("scoring") or {}
    if not isinstance(given, Mapping):
        raise ValueError(f"scoring must have keys, as in scoring.task=binary; got {given!r}")
    known = [field.name for field in fields(Scoring)]
    for key in (key for key in given if key not in known):
        log.warning("nothing reads the key scoring.%s%s", key, did_you_mean(str(key), known))
    return Scoring(**{key: given.get(key) for key in known})


@dataclass(frozen=True)
class _ScaledError(Metric):
    """An error metric times a constant factor."""

    higher_is_better: ClassVar[bool] = False
    error: Metric
    factor: float

    def of(self, evaluated: Evaluated) -> float:
        return self.error.of(evaluated) * self.factor


def add_errors_in_file_units(metrics: dict[str, Any], dataset: Dataset) -> dict[str, Any]:
    """Return the metrics, with NAME_file_units for each MAE or MSE of a standardized target.

    A subclass gets none, since its unit is unknown. A user's metric of such a name is kept.
    """
    scale = 1.0 if dataset.preparation is None else dataset.preparation.target.scale
    factors = {} if scale == 1 else {MeanAbsoluteError: scale, MeanSquaredError: scale * scale}
    for name, metric in [*metrics.items()]:
        if (factor := factors.get(type(metric))) is not None:
            metrics.setdefault(name + FILE_UNITS_SUFFIX, _ScaledError(metric, factor))
    return metrics
