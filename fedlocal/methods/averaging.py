"""The default aggregation of a `fedlocal.Method`: a running weighted mean of `state_dict`s."""

from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor

from fedlocal.methods.errors import MethodError
from fedlocal.methods.flags import Flag, convert_to_python_bools, have_equal_elements
from fedlocal.methods.logs import AVERAGED_REPLIES
from fedlocal.methods.packing import is_dense
from fedlocal.methods.participants import Server, get_aggregation_weights
from fedlocal.objective.network.quantized import is_quantized
from fedlocal.objective.widening import widen_to_float32


class _RunningMean:
    """The running weighted mean of the replies for one `state_dict` entry of the global model.

    Attributes:
        is_constant: Whether the entry is not trained and every reply so far has left it unchanged.
    """

    def __init__(self, target: Tensor) -> None:
        is_integer = not (target.is_floating_point() or target.is_complex())
        self._target = target
        self._is_integer = is_integer
        dtype = torch.float32 if is_integer or target.itemsize < 4 else target.dtype
        self._total = torch.zeros_like(target, dtype=dtype)
        self._weight = 0.0
        # The mean of equal values may round differently, and a constant must keep its bits.
        self.is_constant: Flag = not target.requires_grad

    def add(self, value: Tensor, weight: float) -> None:
        """Add one client's value with its aggregation weight."""
        value = widen_to_float32(value)
        self._total.add_(value, alpha=weight)
        self._weight += weight
        if self.is_constant is not False:
            self.is_constant &= have_equal_elements(value, widen_to_float32(self._target))

    def write_to_model(self) -> None:
        """Copy the mean into the global model's tensor, rounded for an integer dtype."""
        mean = self._total.div_(self._weight)
        self._target.copy_(mean.round() if self._is_integer else mean)


@torch.no_grad()
def average_into_global_model(server: Server, replies: Iterable[tuple[int, Any]]) -> int:
    """Set the global model to the weighted mean of the clients' `state_dict`s, as FedAvg does.

    `replies` holds (client id, `state_dict`) pairs. A reply may be partial or None, so each entry
    is averaged over the clients that sent it.

    Returns:
        The number of `state_dict` entries that were averaged.
    """
    entries = {} if server.model is None else server.model.state_dict(keep_vars=True)
    weights = get_aggregation_weights(server)
    means = dict[str, _RunningMean]()
    server.log(**{AVERAGED_REPLIES: 1})
    total_weight = float(weights[server.selected].sum())
    pairs = replies.items() if isinstance(replies, Mapping) else replies
    for client, reply in pairs:
        for name, value in _extract_reply_tensors(client, reply, entries).items():
            # Summing shared quantized weights in float32 would take four times their memory.
            if is_quantized(entries[name]) and value.data_ptr() == entries[name].data_ptr():
                continue
            if name not in means:
                means[name] = _RunningMean(entries[name])
            means[name].add(value, float(weights[client]) / total_weight)
    constant_flags = convert_to_python_bools(mean.is_constant for mean in means.values())
    for mean, is_constant in zip(means.values(), constant_flags, strict=True):
        if not is_constant:
            mean.write_to_model()
    return len(means)


def _extract_reply_tensors(
    client_id: Any, reply: Any, global_state_dict: Mapping[str, Any]
) -> dict[str, Tensor]:
    """Return a reply's dense tensors by name.

    Raises:
        MethodError: A key or shape does not match `global_state_dict`, the global model's
            `state_dict`.
    """
    if reply is None:
        return {}
    if not isinstance(reply, Mapping):
        raise _create_reply_error(client_id, f"is a {type(reply).__name__}")
    for name, value in reply.items():
        if name not in global_state_dict:
            raise _create_reply_error(
                client_id, f"has the key {name!r}, which the global model lacks"
            )
        if getattr(value, "shape", None) != getattr(global_state_dict[name], "shape", None):
            raise _create_reply_error(
                client_id, f"has {name!r} in another shape than the global model"
            )
    return {name: value for name, value in reply.items() if is_dense(value)}


def _create_reply_error(client_id: Any, problem: str) -> MethodError:
    """Return the error for a reply that the default aggregation cannot average."""
    return MethodError(
        f"the reply of client {client_id} {problem}, and the default aggregate averages state_dicts"
        " of the global model; define aggregate for other replies"
    )
