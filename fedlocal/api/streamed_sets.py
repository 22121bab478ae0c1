"""Open the `Dataset`s of a run with `stream=True` for the built-in methods."""

from dataclasses import replace
from typing import Any

import numpy as np

from fedlocal.api.definition import Problem
from fedlocal.data.clients import Clients, PreparedClients
from fedlocal.data.examples import one_each
from fedlocal.data.held_out import HeldOut, list_tested_clients
from fedlocal.data.lazy.datasets import can_stream, stream_sets


def open_streams(problem: Problem) -> Problem:
    """Return the problem with streamed inputs in place of its `Dataset`s; tensors stay as they are.

    Raises:
        ValueError: A set cannot be read by index, or an example that is read is invalid.
    """
    clients = _open_clients(problem.clients, problem.workers)
    return replace(
        problem,
        clients=clients,
        test=_open_set(problem.test, "test", problem.workers),
        validation=_open_set(problem.validation, "validation", problem.workers),
        client_test=_open_client_tests(problem.client_test, len(clients), problem.workers),
    )


def _open_clients(given: Any, workers: int) -> Clients:
    if isinstance(given, Clients):
        return given
    listed = given if isinstance(given, PreparedClients) else one_each(given)
    if not any(map(can_stream, listed)):
        return Clients.of(listed)
    x, y, sizes = stream_sets({f"client {k}": one for k, one in enumerate(listed)}, workers)
    chunks = tuple((rows,) for rows in np.split(np.arange(len(x)), np.cumsum(sizes)[:-1]))
    return Clients(x, y, chunks, np.array(sizes, dtype=np.float64))


def _open_set(given: Any, name: str, workers: int) -> Any:
    return stream_sets({name: given}, workers)[:2] if can_stream(given) else given


def _open_client_tests(given: Any, count: int, workers: int) -> Any:
    if given is None or isinstance(given, HeldOut):
        return given
    listed = [*given]
    if not any(map(can_stream, listed)):
        return listed
    own = list_tested_clients(listed, count)
    x, y, found = stream_sets({f"client_test of client {k}": listed[k] for k in own}, workers)
    sizes = np.zeros(count, dtype=np.int64)
    sizes[own] = found
    return HeldOut(x, y, tuple(np.split(np.arange(len(x)), np.cumsum(sizes)[:-1])))
