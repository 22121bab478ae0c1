"""Open the training and evaluation data of a run, and assign the examples to clients."""

from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from fedlocal.api.definition import Algorithm, Observation, Problem
from fedlocal.data.arrays import match_device_and_float_dtype, suggest_streaming_on_oom
from fedlocal.data.clients.batches import (
    BatchSize,
    assign_batch_sizes,
    is_per_client_batch_size,
    list_batch_sizes,
)
from fedlocal.data.clients.clients import Clients, PreparedClients, are_all_clients_remote
from fedlocal.data.clients.loaders import apply_loader_options
from fedlocal.data.examples import (
    convert_like_training_data,
    examples_to_tensors,
    reject_list_of_test_sets,
    validate_client_datasets,
)
from fedlocal.data.held_out import HeldOut, hold_out_client_examples, list_clients_with_test_sets
from fedlocal.data.hf_columns import check_identifier_columns
from fedlocal.data.lazy.inputs import CollatedInputs
from fedlocal.data.lazy.opening import DatasetOpener, JoinedDatasets, warn_of_random_eval_transforms
from fedlocal.data.lazy.sources import DataOrigin, Source
from fedlocal.data.loaders.class_lists import check_class_lists
from fedlocal.methods.method import Method, overrides_hook
from fedlocal.objective import BuiltObjective, check_test_set
from fedlocal.rounds.evaluations.scoring import Evaluate, Examples
from fedlocal.rounds.extensions.server_training import split_off_trusted_examples
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.run_warnings import get_logger, warn

log = get_logger(__name__)


class RunData(NamedTuple):
    """A run's datasets before they are moved to its device; a set that it lacks is None.

    Attributes:
        clients: The training examples and their assignment to clients.
        client_test: The per-client test sets.
        validation: The global validation set.
        test: The global test set.
        batch_sizes: One batch size, a tuple of per-client sizes, or None for full batches. If all
            clients' DataLoaders keep their own sizes, it is the largest of these.
        evaluate: The evaluation settings, with `clients` resolved to True or False.
        origin: Which of the user's datasets are streamed or randomly transformed.
    """

    clients: Clients
    client_test: HeldOut | None
    validation: Examples | None
    test: Examples | None
    batch_sizes: BatchSize
    evaluate: Evaluate
    origin: DataOrigin

    @property
    def batch_size(self) -> int:
        """The largest batch size; 0 for full batches."""
        return max(list_batch_sizes(self.batch_sizes))

    @property
    def sets(self) -> dict[str, Examples]:
        """The inputs and targets of each dataset that the run has, by field name."""
        named = {
            "clients": self.clients,
            "client_test": self.client_test,
            "validation": self.validation,
            "test": self.test,
        }
        return {name: Examples(one.x, one.y) for name, one in named.items() if one is not None}

    @property
    def is_collated(self) -> bool:
        """True if any dataset needs a collate function, as its examples are not (x, y) tensors."""
        inputs = (x for x, _ in self.sets.values())
        return self.lacks_examples or any(isinstance(x, CollatedInputs) for x in inputs)

    @property
    def lacks_examples(self) -> bool:
        """True on a server that has only placeholders for remote, structured examples."""
        return self.origin.is_structured and are_all_clients_remote(self.clients.here)


def open_run_datasets(
    problem: Problem, algorithm: Algorithm, observation: Observation, needs_xy_tensors: bool = False
) -> RunData:
    """Open the run's datasets, hold out client test sets, and resolve the batch sizes.

    With `needs_xy_tensors`, datasets are opened as (x, y) tensors where possible, even if the hooks
    of a user's `Method` would read the batches. Data-poisoning attacks require this.

    Raises:
        ValueError: A set is invalid, or the run lacks one that it needs.
    """
    is_partitioned = isinstance(problem.clients, Clients)
    opened = dict[str, JoinedDatasets]()
    strategy = None if needs_xy_tensors else algorithm.strategy
    opener = DatasetOpener(
        stream=problem.stream,
        workers=problem.workers,
        seed=algorithm.seed,
        pixels=problem.clients.pixels if isinstance(problem.clients, Clients) else None,
        has_forward=problem.forward is not None,
        has_hooks=isinstance(strategy, Method) and overrides_hook(strategy, "train", "evaluate"),
        is_single=max(list_batch_sizes(algorithm.batch_size)) == 1,
        is_eager=isinstance(strategy, Method),
    )
    evaluate = observation.evaluate or Evaluate()
    with opener.cleanup:
        clients = _concatenate_client_train_sets(problem.clients, opener, opened)
        # For a `Method`, the seed determines these draws, so they do not count as redrawn.
        seeded_sets = list[str]()
        if opener.is_eager and opener.has_drawn:
            seeded_sets.append("clients")
            opener.has_drawn = False
        # Streamed sets of generated examples would share their draws, and so equal each other.
        opener.stream = problem.stream
        opener.is_single = evaluate.batch_size == 1
        _warn_of_class_mismatch(problem)
        held_out = _concatenate_client_test_sets(problem.client_test, len(clients), opener, opened)
        for name in ("validation", "test"):
            if (dataset := getattr(problem, name)) is not None:
                if not isinstance(clients.x, CollatedInputs):
                    reject_list_of_test_sets(dataset, clients.x, name)
                opened[name] = opener.open_datasets({name: dataset}, is_evaluated=True)
    if isinstance(problem.clients, list | tuple) and not isinstance(clients.x, CollatedInputs):
        check_identifier_columns(problem.clients, [problem.test, problem.validation])
    lazy = {name: one.lazy for name, one in opened.items() if one.lazy}
    if problem.workers and not (problem.stream or lazy):
        warn("workers has no effect without stream=True", stacklevel=2)

    if evaluate.clients is None:
        is_remote = clients.here is not None
        evaluate = replace(
            evaluate, clients=algorithm.needs_client_evaluation(clients.sizes, is_remote)
        )
    if held_out is None and evaluate.clients:
        clients, held_out = hold_out_client_examples(
            clients, evaluate.client_fraction, algorithm.seed
        )
        is_random = problem.origin.is_random if is_partitioned else opened["clients"].is_random
        if is_random:
            warn_of_random_eval_transforms("evaluate.clients")
    if held_out is None:
        if observation.evaluate is not None and observation.evaluate.fine_tune_steps:
            raise ValueError(
                "evaluate.fine_tune_steps is for the evaluation of clients; give"
                " evaluate.clients=true"
            )
        if observation.metrics and problem.test is None and problem.validation is None:
            raise ValueError(
                f"metrics {', '.join(observation.metrics)} have nothing to measure: there is no"
                " test set and no validation set; give one, or evaluate.clients=true"
            )

    batch_size = assign_batch_sizes(algorithm.batch_size, len(clients))
    keeps_size = is_partitioned or is_per_client_batch_size(algorithm.batch_size)
    clients, batch_size = apply_loader_options(clients, batch_size, keeps_size)

    loaded = (one for name, one in opened.items() if name not in (*seeded_sets, *lazy))
    is_redrawn = problem.origin.is_redrawn or opener.has_drawn or any(s.is_random for s in loaded)
    origin = replace(problem.origin, lazy={**problem.origin.lazy, **lazy}, is_redrawn=is_redrawn)
    sets = {name: Examples(one.x, one.y) for name, one in opened.items()}
    return RunData(
        clients=clients,
        client_test=held_out,
        validation=sets.get("validation"),
        test=sets.get("test"),
        batch_sizes=batch_size,
        evaluate=evaluate,
        origin=origin,
    )


def _concatenate_client_train_sets(
    client_data: Any, opener: DatasetOpener, opened_datasets: dict[str, JoinedDatasets]
) -> Clients:
    """Concatenate the clients' training datasets into one `Clients` object.

    `opened_datasets` receives them under "clients". A `Clients` object is returned unchanged.
    """
    if isinstance(client_data, Clients):
        return client_data
    named = {f"client {k}": one for k, one in enumerate(validate_client_datasets(client_data))}
    opened_datasets["clients"] = opener.open_datasets(named)
    x, y, sizes, *_ = opened_datasets["clients"]
    chunks = tuple((rows,) for rows in _list_consecutive_rows(sizes))
    metadata: Any = vars(client_data) if isinstance(client_data, PreparedClients) else {}
    counts = np.array(sizes, dtype=np.float64)
    return Clients(
        x, y, chunks, counts, learnt=metadata.get("learnt", ()), ties=metadata.get("ties")
    )


def _concatenate_client_test_sets(
    client_test: Any,
    num_clients: int,
    opener: DatasetOpener,
    opened_datasets: dict[str, JoinedDatasets],
) -> HeldOut | None:
    """Concatenate the per-client test sets into one `HeldOut` object.

    `client_test` has a dataset or None for each client, and `opened_datasets` receives them under
    "client_test". None or a `HeldOut` in place of that list is returned unchanged.
    """
    if client_test is None or isinstance(client_test, HeldOut):
        return client_test
    test_sets = [*client_test]
    sizes = np.zeros(num_clients, dtype=np.int64)
    tested_ids = list_clients_with_test_sets(test_sets, num_clients)
    named = {f"client_test of client {k}": test_sets[k] for k in tested_ids}
    joined = opened_datasets["client_test"] = opener.open_datasets(named, is_evaluated=True)
    sizes[tested_ids] = joined.sizes
    return HeldOut(joined.x, joined.y, tuple(_list_consecutive_rows(sizes)))


def _list_consecutive_rows(sizes: Any) -> list[IntArray]:
    """Return the row indices of each dataset when datasets of these sizes are concatenated."""
    ends = np.cumsum(sizes)
    return np.split(np.arange(ends[-1]), ends[:-1])


def _warn_of_class_mismatch(problem: Problem) -> None:
    """Warn if the evaluation sets number their classes differently than the first client."""
    clients = problem.clients if isinstance(problem.clients, list | tuple) else ()
    tests = problem.client_test if isinstance(problem.client_test, list | tuple) else ()
    check_class_lists(
        {"client 0": next(iter(clients), None), "test": problem.test}
        | {"validation": problem.validation}
        | {f"client_test[{number}]": each for number, each in enumerate(tests)}
    )


class EvaluationSets(NamedTuple):
    """The held-out datasets on the run's device; None for a set that the run lacks.

    `root` has the examples that the server trains on, as in FLTrust.
    """

    test: Examples | None
    validation: Examples | None
    client_test: HeldOut | None
    root: Examples | None


def move_evaluation_sets_to_device(
    data: RunData, server_examples: Any, built_objective: BuiltObjective, seed: int
) -> EvaluationSets:
    """Return the evaluation sets on the run's device, after checking the model on each.

    `server_examples` are the examples that the server trains on (FLTrust's root dataset), or the
    number of them to draw from the validation set with `seed`; None if the server does not train.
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
    objective = built_objective.objective
    if held_out is None:
        client_test = None
    elif held_out.x is clients.x and clients.here is not None:
        # The examples are on other machines, and are not checked.
        client_test = held_out._replace(x=objective.x, y=objective.y)
    else:
        x, y = convert_like_training_data(
            held_out.x, held_out.y, objective.x, objective.y, "client_test"
        )
        check_test_set(built_objective, x, y, "client_test")
        client_test = held_out._replace(x=x, y=y)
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


def _move_evaluation_set_to_device(
    dataset: Any, clients: Clients, built_objective: BuiltObjective, name: str
) -> Examples | None:
    """Move an evaluation set to the run's device, and check that it fits the model.

    The set must follow the image format of `clients`. Error messages call it `name`.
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


def move_datasets_to_device(
    data: RunData, like: Tensor, unsqueezes_targets: bool = False
) -> dict[str, Source]:
    """Move the run's training and evaluation sets to its device, and return them by name.

    `like` has the device and the floating-point dtype to use. With `unsqueezes_targets`, in-memory
    floating-point targets are reshaped from [n] to [n, 1].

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
