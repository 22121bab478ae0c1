"""Build the `Problem`, `Algorithm`, `Environment` and `Observation` of a configuration."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch
from omegaconf import DictConfig, OmegaConf
from torch import Tensor, nn

from fedlocal.api.definition import Algorithm, Environment, Observation, Problem
from fedlocal.config.components import (
    build_extensions,
    build_metrics,
    build_personalized_model_trainer,
)
from fedlocal.config.errors import instantiate_group
from fedlocal.config.file_units import add_errors_in_file_units
from fedlocal.config.held_out_sets import to_optional_pair
from fedlocal.config.model import import_custom_forward, read_model_options
from fedlocal.config.overrides import flatten_unresolved
from fedlocal.config.partitions_used import Partition
from fedlocal.config.privacy_leaks import (
    find_preprocessing_privacy_costs,
    find_pretraining_privacy_costs,
    find_splits_from_private_data,
)
from fedlocal.config.run_length import choose_limits
from fedlocal.config.runtime import instantiate_clock
from fedlocal.config.search import is_goal_metric_stated
from fedlocal.data.clients import Clients
from fedlocal.data.dataset import Dataset
from fedlocal.methods.method import Method
from fedlocal.methods.protocol import RunProtocol
from fedlocal.objective import Loss, StepOptions
from fedlocal.objective.augment import NoAugment
from fedlocal.objective.scoring.settings import Scoring
from fedlocal.rounds.goal import choose_selection_column
from fedlocal.rounds.privacy.base import GaussianNoise
from fedlocal.rounds.runtime_interface import Runtime
from fedlocal.runs.checkpoints.checkpoint import Checkpointing
from fedlocal.slots.strategy import Strategy

DTYPES = {"float32": torch.float32, "float64": torch.float64}


def build_problem(
    cfg: DictConfig,
    dataset: Dataset,
    *,
    model: nn.Module | Callable[[int], nn.Module],
    clients: Clients,
    loss: Loss | None,
    validation: tuple[Tensor, Tensor] | None,
    public: Tensor | None,
    client_test: Any,
) -> Problem:
    """Assemble the `Problem`, which says what a run learns: its model, data and loss.

    Args:
        cfg: Gives the model's training options and forward function.
        dataset: Gives the test set, and the facts that the privacy accounting needs.
        model: The model, or a function from a client's index to its model.
        clients: The clients' training examples.
        loss: The loss; None to choose it automatically.
        validation: The validation set (x, y), if any.
        public: Unlabeled inputs that the server and all clients may read, if any.
        client_test: The test examples of each client, if any.
    """
    # A node's own test set is scored only as `client_test`, to which the site's rules apply.
    is_test_local = bool(dataset.here) and dataset.test_client_ids is not None
    return Problem(
        model=model,
        clients=clients,
        loss=loss,
        test=None if is_test_local else to_optional_pair(dataset.x_test, dataset.y_test),
        options=read_model_options(cfg),
        validation=validation,
        public=public,
        client_test=client_test,
        learnt=[
            *find_preprocessing_privacy_costs(cfg, dataset),
            *find_pretraining_privacy_costs(cfg),
        ],
        set_aside=find_splits_from_private_data(dataset, str(cfg.dataset._target_)),
        forward=import_custom_forward(cfg),
        origin=dataset.origin,
    )


def build_algorithm(
    cfg: DictConfig, strategy: Strategy | Method, protocol: RunProtocol
) -> Algorithm:
    """Bundle a strategy with the configured rounds, batching, client sampling and privacy.

    `protocol` holds the training settings, such as the client optimizer and upload compression,
    that the run applies for a user-defined `Method`.
    """
    privacy = _instantiate_optional_group(cfg, "privacy")
    rounds, max_steps = choose_limits(cfg, strategy)
    if max_steps and isinstance(privacy, GaussianNoise):
        # The run counts the rounds that it takes.
        is_default = OmegaConf.is_interpolation(cfg.privacy, "rounds")
        privacy = replace(privacy, rounds=None) if is_default else privacy
    # Two masked sums must not repeat the same batches.
    has_masks = cfg.batch_order == "auto" and cfg.runtime.get("secure_aggregation")
    return Algorithm(
        strategy=strategy,
        rounds=rounds,
        max_steps=max_steps,
        batch_size=cfg.batch_size,
        batch_order="round" if has_masks else cfg.batch_order,
        participation=cfg.participation,
        seed=cfg.seed,
        steps=_build_step_options(cfg),
        mixing=_instantiate_optional_group(cfg, "mixing"),
        sampling=_instantiate_optional_group(cfg, "sampling"),
        privacy=privacy,
        companion=build_personalized_model_trainer(cfg, strategy)
        if isinstance(strategy, Strategy)
        else None,
        protocol=protocol,
    )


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


def build_environment(cfg: DictConfig, runtime: Runtime, has_external_engine: bool) -> Environment:
    """Build the `Environment` of a run: its device, and its simulated clock, faults and attacks.

    `runtime` executes the clients' local steps. `has_external_engine` says whether an external
    framework, such as Flower, runs the job.
    """
    return Environment(
        runtime=runtime,
        device=cfg.device,
        dtype=_parse_dtype(cfg.dtype),
        clock=instantiate_clock(cfg),
        faults=instantiate_group("faults", cfg.faults),
        deadline=instantiate_group("deadline", cfg.deadline),
        spill=_validate_offload_folder(cfg.spill, has_external_engine),
        guard=instantiate_group("guard", cfg.guard),
        attack=_instantiate_optional_group(cfg, "attack"),
        availability=_instantiate_optional_group(cfg, "availability"),
        extensions=build_extensions(cfg),
    )


def build_monitoring_settings(
    cfg: DictConfig, dataset: Dataset, checkpoint: Checkpointing, scoring: Scoring
) -> Observation:
    """Build the `Observation`: what a run measures and saves, and its stopping goal.

    The evaluation schedule, diagnostics, goal and metrics come from `cfg`, and the scale of a
    table's target from `dataset`.
    """
    return Observation(
        evaluate=instantiate_group("evaluate", cfg.evaluate),
        diagnostics=cfg.diagnostics,
        goal=instantiate_group("goal", cfg.goal),
        metrics=add_errors_in_file_units(build_metrics(cfg), dataset),
        checkpoint=checkpoint,
        scoring=scoring,
    )


def _instantiate_optional_group(cfg: DictConfig, group: str) -> Any:
    """Instantiate a config group; return None if no option is chosen."""
    return instantiate_group(group, cfg.get(group), _convert_="all")


def _build_step_options(cfg: DictConfig) -> StepOptions:
    """Build the local steps' augmentation, precision, gradient clipping and accumulation."""
    augment = instantiate_group("augment", cfg.augment) or NoAugment()
    return StepOptions(augment, cfg.precision, cfg.clip_norm, cfg.accumulate)


def _validate_offload_folder(folder: str | None, runs_on_flower: bool) -> str | None:
    """Check and return `folder`, where client states are offloaded to disk; None disables this.

    Raises:
        ValueError: A folder is given although Flower runs the job (`runs_on_flower`). Flower's
            nodes store their states themselves.
    """
    if folder is not None and runs_on_flower:
        raise ValueError(
            f"spill={folder} offloads client states in this process to disk, but with"
            " runtime=flower the nodes keep the states in their own files; leave spill=null"
        )
    return folder


def _parse_dtype(name: str) -> torch.dtype:
    """Return the torch dtype of this name; raise ValueError if it is not supported."""
    if name not in DTYPES:
        raise ValueError(f"dtype must be one of {', '.join(DTYPES)}, got {name!r}")
    return DTYPES[name]
