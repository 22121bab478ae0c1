"""Reject settings that are incompatible with the user's DataLoaders or batch format."""

from fedlocal.api.definition import Algorithm, Environment, Problem
from fedlocal.api.run_data import RunData
from fedlocal.data.clients.batches import BatchSize, get_client_batch_size
from fedlocal.data.clients.loaders import LoaderClients
from fedlocal.data.lazy.collated import CollatedInputs
from fedlocal.objective import Loss
from fedlocal.objective.augment import NoAugment
from fedlocal.objective.loss_context import get_loss_name, takes_context
from fedlocal.objective.network.forward import Task
from fedlocal.rounds.attacks import DataAttack
from fedlocal.rounds.privacy.example import ExamplePrivacy
from fedlocal.slots import Strategy, Timing


def check_batch_compatibility(
    problem: Problem, algorithm: Algorithm, environment: Environment, data: RunData
) -> None:
    """Raise ValueError if a setting is incompatible with the user's DataLoaders or batches."""
    is_strategy = isinstance(algorithm.strategy, Strategy)
    if is_strategy and isinstance(data.batch_sizes, tuple):
        _check_per_client_batch_sizes(algorithm)
    if is_strategy and isinstance(data.clients, LoaderClients):
        _check_loader_sampling(algorithm, data.clients, data.batch_sizes)
    if algorithm.batch_order == "replacement" and isinstance(data.clients, LoaderClients):
        _check_samplers_allow_replacement(data.clients)
    if problem.forward is None and not data.is_collated:
        return
    attack = environment.attack
    needs_pairs = {f"attack={type(attack).__name__}": isinstance(attack, DataAttack)}
    if is_strategy:
        needs_pairs |= _map_features_needing_xy_batches(algorithm, data)
    if conflicting := [name for name, is_given in needs_pairs.items() if is_given]:
        cause = "forward reads its batches" if problem.forward else "its batches have another form"
        raise ValueError(
            f"plain pairs (x, y) are needed for {' and '.join(conflicting)}, but in this run"
            f" {cause}; leave that out, or give the examples as two tensors without a collate_fn"
            " or forward"
        )


def check_labels_known_for_loss(task: Task, loss: Loss) -> None:
    """Raise ValueError if the loss needs all labels before training, but the data list none.

    A loss that takes a `LossContext` argument needs them, as the context has label counts. `task`
    records whether the training set lists the targets that the loss gets.
    """
    if takes_context(loss) and not task.has_labels:
        raise ValueError(
            f"loss={get_loss_name(loss)} reads a context, which needs each example's target in"
            " advance: the last entry of its tuple, or the Dataset's attribute `targets`"
        )


def _map_features_needing_xy_batches(algorithm: Algorithm, data: RunData) -> dict[str, bool]:
    """Return the features that need (x, y) tensor batches, and whether the run uses each.

    The keys describe the features for an error message.
    """
    mixing = algorithm.full_strategy.mixing
    name = type(mixing).__name__
    return {
        "augment (transform the examples in their Dataset)": (
            algorithm.steps.augment != NoAugment() and isinstance(data.clients.x, CollatedInputs)
        ),
        "privacy=example": isinstance(algorithm.privacy, ExamplePrivacy),
        f"this method's class prototypes ({name})": mixing.exchanges is not None,
        f"training on the server ({name})": mixing.learns_from is not None,
    }


def _check_per_client_batch_sizes(algorithm: Algorithm) -> None:
    """Raise ValueError if a run with per-client batch sizes has a feature that needs one size.

    These features are differential privacy, asynchronous training and training on the server.
    """
    strategy = algorithm.full_strategy
    mixing = type(algorithm.full_strategy.mixing).__name__
    needs_one_size = {
        "privacy": algorithm.privacy is not None,
        "an asynchronous method": strategy.timing is Timing.ASYNCHRONOUS,
        f"training on the server ({mixing})": strategy.mixing.learns_from is not None,
    }
    if setting := next(filter(needs_one_size.get, needs_one_size), None):
        raise ValueError(
            f"{setting} needs one batch size, got batch_size={algorithm.batch_size};"
            " give one number"
        )


def _check_samplers_allow_replacement(clients: LoaderClients) -> None:
    """Reject batch_order=replacement if a client's weighted sampler draws without replacement."""
    for client, options in enumerate(clients.options):
        if options is not None and options.weights is not None and not options.replacement:
            raise ValueError(
                f"batch_order=replacement cannot follow the sampler of client {client}, which has"
                " replacement=False; change the sampler, or use batch_order=epoch"
            )


def _check_loader_sampling(
    algorithm: Algorithm, clients: LoaderClients, batch_size: BatchSize
) -> None:
    """Raise ValueError if the algorithm cannot honor a DataLoader's sampler or batch size."""
    strategy = algorithm.full_strategy
    name = type(strategy.correction if strategy.companion is None else strategy.companion).__name__
    is_private = isinstance(algorithm.privacy, ExamplePrivacy)
    draws_itself = is_private or strategy.draws_pairs
    reads_all = strategy.reads_all_data or strategy.correction.needs_gradient_exchange
    setting = "privacy=example" if is_private else f"this method ({name})"
    for client, options in enumerate(clients.options):
        if options is None:
            continue
        if options.weights is not None and (draws_itself or reads_all):
            raise ValueError(
                f"{setting} reads all examples with equal weights, and cannot follow the sampler of"
                f" client {client}; give its DataLoader no sampler that weights or repeats examples"
            )
        run_batch_size = get_client_batch_size(batch_size, client) or len(clients.x)
        if options.batch_size != run_batch_size and draws_itself:
            raise ValueError(
                f"{setting} needs one batch size, and the DataLoader of client {client} has"
                f" {options.batch_size}; give all clients the same batch_size"
            )
