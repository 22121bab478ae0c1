"""Check the arguments of `synchronize` on all ranks, and build this rank's worker."""

import re
from dataclasses import replace
from typing import Any

import numpy as np
from torch import nn

from fedlocal.rounds.ranks.group import Ranks
from fedlocal.slots.strategy import Strategy
from fedlocal.user_loop.agreement import check_on_all_ranks
from fedlocal.user_loop.groups import WorkerGroups, connect_all_ranks, gather_objects
from fedlocal.user_loop.model import UserModel
from fedlocal.user_loop.optimizer import UserOptimizer
from fedlocal.user_loop.steps import check_not_observed
from fedlocal.user_loop.strategy_checks import check_strategy, find_whole_model_component
from fedlocal.user_loop.worker import Worker
from fedlocal.utils.checks import check_integer, check_seed

Settings = dict[str, Any]


def start_worker(
    model: nn.Module,
    optimizer: Any,
    strategy: Strategy,
    ranks_per_worker: int,
    examples: float | None,
    seed: int,
) -> tuple[Worker, Settings]:
    """Return the worker, at rank 0's weights, and the settings that a saved state must share."""
    everyone = connect_all_ranks()

    def read_arguments() -> tuple[tuple[UserModel, UserOptimizer, Settings], Settings]:
        check_strategy(strategy, examples)
        check_seed(seed)
        user_model = UserModel(model, _list_worker_ranks(everyone, ranks_per_worker))
        _check_shards(user_model, strategy)
        user_optimizer = UserOptimizer(optimizer, strategy, user_model.trained)
        for one in user_optimizer.wrapped:
            check_not_observed(one)
        settings = _describe_settings(user_model, user_optimizer, strategy) | {
            "ranks_per_worker": int(ranks_per_worker),
            "examples": "absent" if examples is None else "given",
            "seed": int(seed),
        }
        return (user_model, user_optimizer, settings), settings

    user_model, user_optimizer, settings = check_on_all_ranks(
        everyone, read_arguments, "all ranks need the same model, strategy and settings"
    )
    groups = WorkerGroups(everyone, ranks_per_worker, user_model)
    groups.copy_from_first_rank(user_model.collect_tensors())
    counts = np.array(gather_objects(everyone, float(examples or 1)))
    worker_counts = counts.reshape(-1, ranks_per_worker).sum(1)
    worker = Worker(user_model, user_optimizer, strategy, groups, worker_counts, seed)
    return worker, settings | {"the world size": everyone.size, "the rank": everyone.rank}


def _list_worker_ranks(everyone: Ranks, ranks_per_worker: int) -> list[int]:
    check_integer("ranks_per_worker", ranks_per_worker, 1)
    if everyone.size % ranks_per_worker:
        raise ValueError(
            f"ranks_per_worker must divide the {everyone.size} ranks, got {ranks_per_worker}"
        )
    first = everyone.rank - everyone.rank % ranks_per_worker
    return [*range(first, first + ranks_per_worker)]


def _check_shards(model: UserModel, strategy: Strategy) -> None:
    if model.is_sharded and (component := find_whole_model_component(strategy)):
        raise ValueError(
            f"{type(component).__name__} needs the whole model, and would be another method on"
            " shards; use DDP within a worker, or an elementwise method such as local_sgd, diloco"
            " or vrl_sgd without compression"
        )


def _describe_settings(model: UserModel, optimizer: UserOptimizer, strategy: Strategy) -> Settings:
    settings: Settings = {"the optimizer": optimizer.name}
    for slot, component in replace(strategy, inner=optimizer.stand_in).components():
        # A function among a user's fields has another address in each process.
        text = re.sub(r" at 0x\w+", "", repr(component))
        # Saved states stay valid if a component, or its base class, gains an optional field.
        settings[f"the strategy's {slot}"] = re.sub(r"\w+=None, |(, )?\w+=None\b", "", text)
    settings["the strategy's timing"] = strategy.timing.value
    for name, tensor in model.collect_tensors().items():
        role = "trained" if name in model.trained else "untrained"
        settings[f"the tensor {name}"] = f"{role} {tensor.dtype} {[*tensor.shape]}"
    return settings
