"""Control variates that differ between clients, such as those learned from neighbors."""

from collections.abc import Callable
from typing import NamedTuple

from torch import Tensor

from fedlocal.vectors.trees import Tree, repeat, tree_map


class PerClient(NamedTuple):
    """A per-client part of a correction's control, which is sent with the client's model.

    Attributes:
        value: One client's tensor [...] in `Correction.control` and on a client. On the server it
            has one row per client, [K, ...].
    """

    value: Tensor


def has_per_client_part(control: Tree) -> bool:
    """Return whether a correction's broadcast contains a value that differs between clients."""
    if isinstance(control, PerClient):
        return True
    return isinstance(control, tuple) and any(map(has_per_client_part, control))


def map_per_client_parts(
    per_client: Callable[..., Tensor],
    control: Tree,
    *rest: Tree,
    common: Callable[[Tensor], Tensor] = lambda tensor: tensor,
) -> Tree:
    """Map a function over the `PerClient` parts of a correction's broadcast.

    Args:
        per_client: Function that receives the matching `PerClient` tensors of all trees.
        control: The broadcast, a tree of tensors.
        *rest: Further trees with the same structure.
        common: Function that is applied to the other tensors of `control`.
    """
    if isinstance(control, PerClient):
        return tree_map(per_client, control, *rest)
    if not isinstance(control, tuple):
        return common(control)
    parts = [
        map_per_client_parts(per_client, *subtrees, common=common)
        for subtrees in zip(control, *rest, strict=True)
    ]
    return type(control)(*parts) if hasattr(control, "_fields") else tuple(parts)


def expand_per_client_parts(control: Tree, anchor: Tensor, num_clients: int) -> Tree:
    """Repeat `PerClient` parts for all clients; raise ValueError if they share one model."""
    if has_per_client_part(control) and len(anchor) != num_clients:
        raise ValueError(
            "the correction sends each client its own control variate, but all clients share one"
            " model; use a mixing on a graph, such as Cooperative"
        )
    return map_per_client_parts(lambda value: repeat(value, num_clients), control)
