"""Refuse the settings of a built-in method that cannot follow the user's loaders or batches."""

from fedlocal.api.definition import Algorithm, Environment, Problem
from fedlocal.api.run_data import RunData
from fedlocal.data.clients.loaders import LoaderClients
from fedlocal.rounds.privacy.example import ExamplePrivacy


def check_batch_needs(
    problem: Problem, method: Algorithm, environment: Environment, data: RunData
) -> None:
    """Raise ValueError, with the setting's name, if a setting needs other examples or draws."""
    if isinstance(data.clients, LoaderClients):
        _check_draws(method, data.clients, data.batch_size)
    if data.is_collated:
        raise ValueError("built-in methods need examples (x, y) of one shape")


def _check_draws(method: Algorithm, clients: LoaderClients, batch_size: int | None) -> None:
    strategy = method.complete
    name = type(strategy.correction if strategy.companion is None else strategy.companion).__name__
    is_private = isinstance(method.privacy, ExamplePrivacy)
    draws_itself = is_private or strategy.draws_pairs
    reads_all = strategy.reads_all_data or strategy.correction.needs_gradient_exchange
    setting = "privacy=example" if is_private else f"this method ({name})"
    for client, options in enumerate(clients.options):
        if options is not None and options.weights is not None and (draws_itself or reads_all):
            raise ValueError(
                f"{setting} reads all examples with equal weights, and cannot follow the sampler of"
                f" client {client}; give its DataLoader no sampler that weights or repeats examples"
            )
        if (
            options is not None
            and options.batch_size != (batch_size or len(clients.x))
            and draws_itself
        ):
            raise ValueError(
                f"{setting} needs one batch size, and the DataLoader of client {client} has"
                f" {options.batch_size}; give all clients the same batch_size"
            )
