"""Move the datasets of a run to its device, and check them against the model."""

from typing import Any, NamedTuple

from torch import Tensor

from fedlocal.api.run_data import RunData
from fedlocal.data.arrays import match_device_and_float_dtype
from fedlocal.data.clients.clients import Clients
from fedlocal.data.examples import (
    convert_like_training_data,
    examples_to_tensors,
    reject_list_of_test_sets,
)
from fedlocal.data.held_out import HeldOut
from fedlocal.data.lazy.collated import CollatedInputs
from fedlocal.data.lazy.sources import Source
from fedlocal.data.memory_check import suggest_streaming_on_oom
from fedlocal.objective import BuiltObjective, check_test_set
from fedlocal.rounds.evaluations.scoring import Examples
from fedlocal.rounds.extensions.server_training import split_off_trusted_examples
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


class EvaluationSets(NamedTuple):
    """The held-out datasets on the run's device; None for a set that the run lacks.

    Attributes:
        test: The global test set.
        validation: The global validation set.
        client_test: The per-client test sets.
        root: The examples that the server trains on, as in FLTrust.
    """

    test: Examples | None
    validation: Examples | None
    client_test: HeldOut | None
    root: Examples | None


def move_evaluation_sets_to_device(
    data: RunData, server_examples: Any, built_objective: BuiltObjective, seed: int
) -> EvaluationSets:
    """Return the evaluation sets on the run's device, after checking the model on each.

    Args:
        data: The datasets of a `Strategy` run.
        server_examples: The examples that the server trains on (FLTrust's root dataset), or the
            number of them to take from the validation set; None if the server does not train.
        built_objective: The model, the loss and the training examples, already on the device.
        seed: Seed for drawing the server's examples from the validation set.
    """
    clients = data.clients
    held_out = data.client_test
    if built_objective.objective.task is not None:
        sets = {
            name: Examples(one.x, one.y)
            for name, one in move_datasets_to_device(data, built_objective.shared).items()
        }
        client_test = held_out and HeldOut(*sets.get("client_test", sets["clients"]), held_out.rows)
        return EvaluationSets(sets.get("test"), sets.get("validation"), client_test, root=None)
    client_test = (
        None
        if held_out is None
        else _move_client_test_sets_to_device(held_out, clients, built_objective)
    )
    validation = _move_evaluation_set_to_device(
        data.validation, clients, built_objective, "validation"
    )
    if isinstance(server_examples, int):
        server_examples, validation = split_off_trusted_examples(server_examples, validation, seed)
    else:
        server_examples = _move_evaluation_set_to_device(
            server_examples, clients, built_objective, "root"
        )
    test = _move_evaluation_set_to_device(data.test, clients, built_objective, "test")
    return EvaluationSets(test, validation, client_test, server_examples)


def move_datasets_to_device(
    data: RunData, like: Tensor, unsqueezes_targets: bool = False
) -> dict[str, Source]:
    """Move the run's training and evaluation sets to its device, and return them by name.

    Args:
        data: The run's datasets.
        like: A tensor with the device and the floating-point dtype to use.
        unsqueezes_targets: Whether to reshape in-memory floating-point targets from [n] to [n, 1].

    Returns:
        Those of "clients" (the training set), "client_test", "validation" and "test" that exist.
        "client_test" is omitted if it shares the tensors of the training set.
    """
    scale = data.clients.pixels and data.clients.pixels.scale(like)
    sources = dict[str, Source]()
    for name, (x, y) in data.sets.items():
        if name == "client_test" and x is data.clients.x:
            continue
        y = x.stream.targets[x.rows] if isinstance(x, CollatedInputs) else y
        if y.is_floating_point() and like.itemsize < 4 and not y.to(like.dtype).equal(y):
            log.warning(
                "%s: the targets are rounded to the model's %s, also for losses and scores; keep"
                " the model in float32, and use torch.autocast",
                name,
                like.dtype,
            )
        with suggest_streaming_on_oom(x.nbytes + y.nbytes):
            x = match_device_and_float_dtype(x, like, f"{name}: x")
            y = match_device_and_float_dtype(y, like, f"{name}: y")
        is_column = unsqueezes_targets and name not in data.origin.lazy and y.is_floating_point()
        sources[name] = Source(x, y[:, None] if is_column and y.dim() == 1 else y, scale)
    return sources


def _move_client_test_sets_to_device(
    held_out: HeldOut, clients: Clients, built_objective: BuiltObjective
) -> HeldOut:
    """Move the per-client test sets to the run's device, and check that they fit the model.

    `built_objective` has the model and the training examples on that device. Test examples that are
    on other machines are not checked.
    """
    objective = built_objective.objective
    if held_out.x is clients.x and clients.here is not None:
        # The examples are on other machines.
        return held_out._replace(x=objective.x, y=objective.y)
    x, y = convert_like_training_data(
        held_out.x, held_out.y, objective.x, objective.y, "client_test"
    )
    check_test_set(built_objective, x, y, "client_test")
    return held_out._replace(x=x, y=y)


def _move_evaluation_set_to_device(
    dataset: Any, clients: Clients, built_objective: BuiltObjective, name: str
) -> Examples | None:
    """Move an evaluation set to the run's device, and check that it fits the model.

    Args:
        dataset: The examples; for None, None is returned.
        clients: The training data, whose image format the set must follow.
        built_objective: The model, the loss and the training examples, already on the device.
        name: The set's name in error messages, such as "test".
    """
    if dataset is None:
        return None
    x = built_objective.objective.x
    y = built_objective.objective.y
    reject_list_of_test_sets(dataset, x, name)
    inputs, targets = convert_like_training_data(
        *examples_to_tensors(dataset, name, clients.pixels), x, y, name
    )
    check_test_set(built_objective, inputs, targets, name)
    return Examples(inputs, targets)
