"""Control variates that differ between clients, such as those learned from neighbors."""

from collections.abc import Callable
from typing import NamedTuple

from torch import Tensor

from fedlocal.vectors.trees import Tree, repeat, tree_map


class PerClient(NamedTuple):
    """A per-client part of a correction's control, which is sent with the client's model.

    value: [...] in `Correction.control` and on a client; on the server one row per client, [K,
        ...].
    """

    value: Tensor


def has_per_client_part(control: Tree) -> bool:
    """Return whether a part of the control is `PerClient`."""
    return isinstance(control, PerClient) or (
        isinstance(control, tuple) and any(map(has_per_client_part, control))
    )


def map_per_client_parts(
    own: Callable[..., Tensor],
    control: Tree,
    *rest: Tree,
    common: Callable[[Tensor], Tensor] = lambda tensor: tensor,
) -> Tree:
    """Apply `own` to all `PerClient` parts, and `common` to the first control's other parts."""
    if isinstance(control, PerClient):
        return tree_map(own, control, *rest)
    if not isinstance(control, tuple):
        return common(control)
    parts = [
        map_per_client_parts(own, *each, common=common) for each in zip(control, *rest, strict=True)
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
