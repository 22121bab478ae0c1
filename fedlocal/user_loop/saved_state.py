"""Convert a rank's state to a dictionary that `torch.load` reads with `weights_only=True`."""

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedlocal.rounds.client_table import ClientTable
from fedlocal.user_loop.agreement import describe_difference
from fedlocal.user_loop.model import get_local_tensor
from fedlocal.user_loop.worker import Worker
from fedlocal.vectors.trees import Tree, leaves, tree_map, unflatten_like

# A change of the keys, or of the buckets' layout, needs a new number and a migration.
FORMAT = 1


def check_saved_state(state: Any, settings: Mapping[str, Any]) -> None:
    """Raise ValueError unless a rank with these settings has saved the state."""
    if not isinstance(state, Mapping) or "fedlocal_format" not in state:
        raise ValueError("this is no result of sync.state_dict(); load the state that it returned")
    if state["fedlocal_format"] > FORMAT:
        raise ValueError("a later version of fedlocal has saved this state; upgrade fedlocal")
    if difference := describe_difference(settings, state["settings"], "in the saved state"):
        raise ValueError(
            f"{difference}; each rank must load the state that it has saved, with the same settings"
        )


def export_worker(worker: Worker) -> dict[str, Any]:
    """Return the weights, the optimizer and the strategy's states; tensors are not copied."""
    tensors = worker.model.collect_tensors()
    return {
        "model": {name: get_local_tensor(tensor) for name, tensor in tensors.items()},
        "optimizer": worker.optimizer.wrapped.state_dict(),
        "constant_buffers": dict(worker.buffers.constant),
        "global_buffers": dict(worker.buffers.global_values),
        "buckets": [export_tree((b.server._replace(buffers=()), b.client)) for b in worker.buckets],
    }


def restore_worker(worker: Worker, state: Mapping[str, Any], round_index: int) -> None:
    """Continue the round `round_index` from a result of `export_worker`."""
    for bucket, saved in zip(worker.buckets, state["buckets"], strict=True):
        states = restore_tree((bucket.server._replace(buffers=()), bucket.client), saved)
        bucket.begin_round(round_index, *states)
    worker.model.load_tensors(state["model"])
    worker.buffers.constant = dict(state["constant_buffers"])
    worker.buffers.global_values = {
        name: value.to(worker.model.device) for name, value in state["global_buffers"].items()
    }
    worker.optimizer.wrapped.load_state_dict(state["optimizer"])


def export_tree(tree: Tree) -> list[Any]:
    """Return the leaves of a component's state as tensors and Python numbers."""
    return [*map(_export_leaf, leaves(tree))]


def restore_tree(like: Tree, saved: list[Any]) -> Tree:
    """Return a result of `export_tree` with the structure, types and devices of `like`."""
    return tree_map(_restore_leaf, like, unflatten_like(like, saved))


def _export_leaf(leaf: Any) -> Any:
    if isinstance(leaf, ClientTable):
        return export_tree(leaf.take(np.arange(len(leaf))))
    if isinstance(leaf, np.ndarray):
        return torch.tensor(leaf)
    return leaf.item() if isinstance(leaf, np.generic) else leaf


def _restore_leaf(like: Any, saved: Any) -> Any:
    if isinstance(like, ClientTable):
        return like.put(np.arange(len(like)), restore_tree(like.fresh, saved))
    if isinstance(like, np.ndarray):
        return saved.cpu().numpy()
    return saved.to(like.device) if isinstance(like, Tensor) else saved
