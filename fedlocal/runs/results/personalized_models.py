"""Personalized and fine-tuned client models, which a result computes on demand."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import numpy as np
from torch import Tensor, nn

from fedlocal.data.arrays import match_device_and_float_dtype
from fedlocal.data.examples import convert_like_training_data, examples_to_tensors
from fedlocal.data.lazy.opening import DatasetOpener
from fedlocal.data.lazy.sources import DataOrigin
from fedlocal.objective import BuiltObjective, Layout, check_test_set
from fedlocal.objective.class_means import CLASS_MEANS_NAME as CLASS_MEANS
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.network.evaluation_state import use_train_mode
from fedlocal.objective.network.frozen import copy_sharing_frozen
from fedlocal.rounds.companion_learning import personalize_on_receipt
from fedlocal.rounds.evaluations.client_scores import fine_tune_clients
from fedlocal.rounds.evaluations.evaluated_model import derive_personalized_models
from fedlocal.rounds.evaluations.scoring import Examples
from fedlocal.rounds.plain_runs import derive_single_process_run
from fedlocal.rounds.run_state import ClientState, RoundPlan
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots import Companion
from fedlocal.slots.capabilities import LearnsOnReceipt
from fedlocal.slots.inner.around import Resized
from fedlocal.slots.period import ConstantPeriod
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.checks import check_integer, check_number
from fedlocal.utils.run_warnings import warn
from fedlocal.vectors.rng import SecretKey, draw_secret_key
from fedlocal.vectors.trees import ParamSpec, Tree, is_present, load_flat_vector, take

# Number of finished rounds, and of local steps.
RoundsAndSteps = tuple[int, int]
# How error messages refer to the client whose examples are used for fine-tuning.
NEW_CLIENT = "the new client"


def drop_unneeded_datasets(sim: Simulation) -> Simulation:
    """Return a single-process copy of a simulation, with only the data that a `Result` needs.

    The result uses the copy to fine-tune models later. All datasets are dropped, unless the
    clients' personalized models are computed by training on their examples.
    """
    sim = derive_single_process_run(sim)
    if isinstance(sim.privacy_key, SecretKey):
        # A result may be pickled and published.
        sim = replace(sim, privacy_key=draw_secret_key())
    if sim.adaptation is not None or isinstance(sim.strategy.companion, LearnsOnReceipt):
        return sim
    first_example = Examples(sim.objective.x[:1].clone(), sim.objective.y[:1].clone())
    single_client_sim = sim.derive_single_client_run(first_example, ConstantPeriod(1))
    no_datasets = dict.fromkeys(("train", "test", "validation", "client_test"))
    return replace(single_client_sim, origin=DataOrigin(), **no_datasets)


def compute_personalized_models(
    companion: Companion,
    sim: Simulation | None,
    ids: IntArray,
    states: ClientState,
    received_params: Tensor,
    parts: LocalParts,
    run_length: RoundsAndSteps,
) -> tuple[Tensor, LocalParts]:
    """Compute S clients' final personalized models as an evaluation does, with any fine-tuning.

    Args:
        companion: The strategy's personalization component.
        sim: The run, with the clients' examples; None if the result was pickled or copied.
        ids: Client ids, [S].
        states: Their states, every tensor [S, ...].
        received_params: Shared parameters that each client would receive, [S, P].
        parts: The personal parameters and buffers that complete `received_params`, every tensor [S,
            ...].
        run_length: Numbers of rounds and of local steps at the end of the run.

    Returns:
        The parameters of each personalized model, [S, P], and its personal parameters and buffers.

    Raises:
        ValueError: The models need fine-tuning on examples that are in another process.
    """
    completed_rounds, completed_steps = run_length
    if sim is not None:
        steps = np.zeros_like(ids)
        nobody = np.zeros(len(ids), dtype=bool)
        plan = RoundPlan(
            completed_rounds, completed_steps, invited=ids, members=ids, steps=steps, current=nobody
        )
        states = personalize_on_receipt(sim, plan, states, received_params, parts)
    elif isinstance(companion, LearnsOnReceipt):
        warn(
            "a pickled or copied result has no examples, so its personalized models are not adapted"
            " to the last global model; extract the models before pickling or copying",
            stacklevel=2,
        )
    personalized = derive_personalized_models(companion, states, received_params, parts)
    assert personalized is not None
    if companion.tuning_steps == 0:
        return personalized
    if sim is None or sim.adaptation is None:
        raise ValueError(
            f"{type(companion).__name__} adapts a client's model by steps on its examples, which a"
            " pickled or copied result does not keep; extract the models before pickling or"
            " copying"
        )
    params, personal_parts = personalized
    return fine_tune_clients(
        sim.adaptation, ids, params, personal_parts, completed_rounds, completed_steps
    )


def fine_tune_model_copy(
    model: nn.Module,
    sim: Simulation,
    data: Any,
    steps: int,
    lr: float | None,
    run_length: RoundsAndSteps,
) -> nn.Module:
    """Return a copy of a model that is fine-tuned on a new client's examples, in eval mode.

    Args:
        model: The model to start from.
        sim: The simulation, which provides the loss, the optimizer and the batch size.
        data: Inputs and targets of the new client.
        steps: Number of plain local steps.
        lr: Learning rate; None continues with that of the run.
        run_length: Numbers of rounds and of local steps at the end of the run.

    Raises:
        ValueError: The examples do not fit the model.
    """
    check_integer("steps", steps, 1)
    objective = replace(sim.objective, in_context=None)
    pixels = sim.clients.pixels
    if objective.task:
        x, y = DatasetOpener(pixels=pixels).open_datasets({NEW_CLIENT: data})[:2]
    else:
        x, y = examples_to_tensors(data, NEW_CLIENT, pixels)
    if objective.task is None:
        x, y = convert_like_training_data(x, y, objective.x, objective.y, NEW_CLIENT)
        check_test_set(BuiltObjective(objective, sim.start, sim.initial_parts), x, y, NEW_CLIENT)
    x, y = (match_device_and_float_dtype(tensor, sim.start, NEW_CLIENT) for tensor in (x, y))
    tuning = replace(sim, objective=objective).derive_single_client_run(
        Examples(x, y), ConstantPeriod(steps)
    )
    if lr is not None:
        check_number("lr", lr, above=0)
        resized = Resized(tuning.strategy.inner, lr)
        tuning = replace(tuning, strategy=replace(tuning.strategy, inner=resized))
    # Class means are no part of the user's model, and the steps do not read them.
    tensors = dict(objective.evaluated.named_parameters())
    tensors |= dict(model.named_parameters()) | dict(model.named_buffers())
    params, *local_rows = [spec.flat(tensors, sim.start)[None] for spec in objective.layout]
    local_parts = LocalParts(*(row if row.numel() else () for row in local_rows))
    client_ids = np.zeros(1, dtype=np.int64)
    completed_rounds, completed_steps = run_length
    models, local_parts = fine_tune_clients(
        tuning, client_ids, params, local_parts, completed_rounds, completed_steps
    )
    return copy_model_with_params(model, objective.layout, models[0], take(local_parts, 0))


def copy_model_with_params(
    model: nn.Module, layout: Layout, params: Tensor, parts: LocalParts
) -> nn.Module:
    """Return a copy of a model that is loaded with the values of flat vectors.

    `params` holds the shared parameters, [P], and `parts` a client's personal parameters and
    buffers, if any. `layout` maps the vectors to the model's tensors. Frozen parameters are shared
    with `model`.
    """
    return load_model_params(copy_model_for_loading(model, layout), layout, params, parts)


def copy_model_for_loading(model: nn.Module, layout: Layout) -> nn.Module:
    """Return a copy of a model to load trained tensors into; frozen parameters are not copied."""
    return copy_sharing_frozen(model, {name for spec in layout for name in spec.names})


def load_model_params(
    model: nn.Module, layout: Layout, params: Tensor, parts: LocalParts
) -> nn.Module:
    """Load flat vectors into a model in place, and return the model.

    `params` holds the shared parameters, [P], and `parts` a client's personal parameters and
    buffers, if any. `layout` maps the vectors to the model's tensors.
    """
    # The model may have cached values of its earlier parameters.
    with use_train_mode(model):
        for spec, values in iter_specs_and_flat_vectors(layout, params, parts):
            load_flat_vector(model, values, spec)
    return model


def iter_specs_and_flat_vectors(
    layout: Layout, params: Tree, parts: LocalParts
) -> Iterator[tuple[ParamSpec, Tensor]]:
    """Yield each flat vector of a model with its tensor names and shapes, as (spec, vector).

    The vectors are the shared `params`, and the personal parameters and buffers in `parts`. Those
    that are () are skipped. So are the class prototypes that some algorithms exchange, which are
    not in the user's model.
    """
    for spec, values in zip(layout, (params, *parts), strict=True):
        if is_present(values) and spec.names != (CLASS_MEANS,):
            yield spec, values


def add_tied_weight_aliases(
    named_tensors: dict[str, Tensor], model: nn.Module
) -> dict[str, Tensor]:
    """Return named tensors with an added entry for every alias of a tied weight in the model.

    `load_state_dict` writes a tied tensor once for each of its names, so an outdated value under
    one alias could overwrite the trained value.
    """
    tensors = dict(model.named_parameters(remove_duplicate=False))
    tensors |= dict(model.named_buffers(remove_duplicate=False))
    values = {
        id(tensor): named_tensors[name] for name, tensor in tensors.items() if name in named_tensors
    }
    return named_tensors | {
        name: values[id(one)] for name, one in tensors.items() if id(one) in values
    }
