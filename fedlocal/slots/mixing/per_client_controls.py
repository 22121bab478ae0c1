"""Control variates that differ between clients, such as those learned from neighbors."""

from collections.abc import Callable
from typing import NamedTuple

from torch import Tensor

from fedlocal.vectors.trees import Tree, repeat, tree_map


class PerClient(NamedTuple):
    """Marks a control variate that differs between clients, among those that the server sends.

    A gradient correction's control variates are normally the same for all clients. Of a tensor in
    this wrapper, each client receives only its own row, together with its model.

    Attributes:
        value: One client's tensor [...] in `Correction.control` and on a client. On the server it
            has one row per client, [K, ...].
    """

    value: Tensor


def has_per_client_control(control: Tree) -> bool:
    """Return whether any control variate is marked `PerClient`, as differing between clients.

    `control` is the tree of tensors that the server sends for the clients' gradient correction.
    """
    if isinstance(control, PerClient):
        return True
    return isinstance(control, tuple) and any(map(has_per_client_control, control))


def map_control_variates(
    per_client_fn: Callable[..., Tensor],
    control: Tree,
    *rest: Tree,
    shared_fn: Callable[[Tensor], Tensor] = lambda tensor: tensor,
) -> Tree:
    """Map one function over the client-specific control variates, and another over the rest.

    Args:
        per_client_fn: Function for the tensors that are wrapped in `PerClient`. It receives the
            tensor of `control` and the matching tensor of each tree in `rest`.
        control: The tree of tensors that the server sends for the clients' gradient correction.
        *rest: Further trees with the same structure.
        shared_fn: Function for the other tensors of `control`, which all clients share.

    Returns:
        The functions' results, in a tree with the structure of `control`.
    """
    if isinstance(control, PerClient):
        return tree_map(per_client_fn, control, *rest)
    if not isinstance(control, tuple):
        return shared_fn(control)
    parts = [
        map_control_variates(per_client_fn, *subtrees, shared_fn=shared_fn)
        for subtrees in zip(control, *rest, strict=True)
    ]
    return type(control)(*parts) if hasattr(control, "_fields") else tuple(parts)


def expand_per_client_controls(control: Tree, server_models: Tensor, num_clients: int) -> Tree:
    """Return the control variates with each `PerClient` tensor repeated once for every client.

    Args:
        control: The tree of tensors that one client needs for its gradient correction.
        server_models: The models that the server holds: one row in total, or one row per client.
        num_clients: Size of the new first dimension of each `PerClient` tensor.

    Raises:
        ValueError: There are `PerClient` tensors, but the server has no separate model per client.
    """
    if has_per_client_control(control) and len(server_models) != num_clients:
        raise ValueError(
            "the correction sends each client its own control variate, but all clients share one"
            " model; use a mixing on a graph, such as Cooperative"
        )
    return map_control_variates(lambda value: repeat(value, num_clients), control)
