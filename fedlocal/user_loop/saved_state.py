"""Convert a rank's state to a dictionary that `torch.load` reads with `weights_only=True`."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedlocal.migrations import upgrade
from fedlocal.rounds.client_table import ClientTable
from fedlocal.user_loop.agreement import describe_difference
from fedlocal.user_loop.model import get_local_tensor
from fedlocal.user_loop.worker import Worker
from fedlocal.vectors.trees import Tree, leaves, tree_map, unflatten_like


def read_saved_state(saved: Any, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return a saved state; raise ValueError unless a rank with these settings has saved it."""
    if not isinstance(saved, Mapping) or "fedlocal_format" not in saved:
        raise ValueError("this is no result of sync.state_dict(); load the state that it returned")
    state = upgrade("synchronize", {**saved, "format": saved["fedlocal_format"]}, "this state")
    if difference := describe_difference(settings, state["settings"], "in the saved state"):
        raise ValueError(
            f"{difference}; each rank must load the state that it has saved, with the same settings"
        )
    return state


def export_worker(worker: Worker) -> dict[str, Any]:
    """Return the weights, the optimizer and the strategy's states; tensors are not copied."""
    tensors = worker.model.collect_tensors()
    return {
        "model": {name: get_local_tensor(tensor) for name, tensor in tensors.items()},
        "optimizers": [one.state_dict() for one in worker.optimizer.wrapped],
        "constant_buffers": dict(worker.buffers.constant),
        "global_buffers": dict(worker.buffers.global_values),
        "buckets": [export_tree((b.server._replace(buffers=()), b.client)) for b in worker.buckets],
    }


def restore_worker(worker: Worker, state: Mapping[str, Any], round_index: int) -> None:
    """Continue the round `round_index` from a result of `export_worker`."""
    sizes = [len(bucket.slices.like) for bucket in worker.buckets]
    for bucket, saved in zip(worker.buckets, _resize_buckets(state["buckets"], sizes), strict=True):
        states = restore_tree((bucket.server._replace(buffers=()), bucket.client), saved)
        bucket.begin_round(round_index, *states)
    worker.model.load_tensors(state["model"])
    worker.buffers.constant = dict(state["constant_buffers"])
    worker.buffers.global_values = {
        name: value.to(worker.model.device) for name, value in state["global_buffers"].items()
    }
    for optimizer, saved in zip(worker.optimizer.wrapped, state["optimizers"], strict=True):
        optimizer.load_state_dict(saved)


def _resize_buckets(buckets: Sequence[list[Any]], sizes: list[int]) -> Sequence[list[Any]]:
    """Return the leaves of saved buckets for buckets of these sizes, as on another device.

    In every layout, the buckets hold the weights in the same order. A bucket's first leaf is its
    part of the global models, [A, P].
    """
    saved_sizes = [bucket[0].shape[-1] for bucket in buckets]

    def resize(parts: Sequence[Any]) -> Sequence[Any]:
        if isinstance(parts[0], list):
            columns = [resize(column) for column in zip(*parts, strict=True)]
            return [[column[at] for column in columns] for at in range(len(sizes))]
        if [tuple(getattr(part, "shape", ())[-1:]) for part in parts] == [*zip(saved_sizes)]:
            return [part.clone() for part in torch.cat([*parts], -1).split(sizes, -1)]
        # A value without an entry per weight, such as a count of steps, is equal in all buckets.
        return [parts[0]] * len(sizes)

    return buckets if saved_sizes == sizes else resize(buckets)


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
