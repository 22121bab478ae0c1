"""A result's global and per-client models, which are assembled or fine-tuned on demand.

A run may share its frozen parameters with the model that it was given. Users change a trained model
in place, for example by merging its adapters, and that must reach no other model. So these
parameters are copied when the user asks for a model.
"""

from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass, replace
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.data.arrays import match_device_and_float_dtype
from fedlocal.data.examples import convert_like_training_data, examples_to_tensors
from fedlocal.data.lazy.opening import DatasetOpener
from fedlocal.data.lazy.sources import DataOrigin
from fedlocal.objective import BuiltObjective, Layout, check_test_set
from fedlocal.objective.class_means import CLASS_MEANS_NAME as CLASS_MEANS
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.network.frozen import (
    compute_frozen_checksums,
    copy_sharing_frozen,
    count_frozen_bytes,
    find_changed_frozen_parameter,
    find_shareable_frozen_parameters,
    has_memory_to_copy,
)
from fedlocal.objective.network.model import use_train_mode
from fedlocal.rounds.cohorts.client_table import ClientTable
from fedlocal.rounds.cohorts.population import (
    build_personal_params_and_buffers,
    personalize_on_receipt,
)
from fedlocal.rounds.evaluations.client_scores import fine_tune_clients
from fedlocal.rounds.evaluations.evaluated_model import derive_personalized_models
from fedlocal.rounds.evaluations.scoring import Examples
from fedlocal.rounds.metrics import Row
from fedlocal.rounds.run_state import ClientState, RoundPlan
from fedlocal.rounds.simulation import Simulation, derive_single_process_run
from fedlocal.slots import Companion
from fedlocal.slots.capabilities import LearnsOnReceipt
from fedlocal.slots.inner.wrappers import Resized
from fedlocal.slots.period import ConstantPeriod
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.checks import check_integer, check_number
from fedlocal.utils.run_warnings import get_logger, warn
from fedlocal.vectors.rng import SecretKey, draw_secret_key
from fedlocal.vectors.rows import LazyRows
from fedlocal.vectors.trees import (
    ParamSpec,
    Tree,
    expand,
    is_absent,
    is_present,
    load_flat_vector,
    take,
)

log = get_logger(__name__)

# Whether clients have separate models "beside" a global model, "instead" of one, or not at all.
Separate = Literal["", "beside", "instead"]

# Number of finished rounds, and of local steps.
RoundsAndSteps = tuple[int, int]
# How error messages refer to the client whose examples are used for fine-tuning.
NEW_CLIENT = "the new client"


@dataclass(frozen=True, eq=False, repr=False)
class TrainedModels:
    """A run's final global model and client states, from which each client's model is assembled.

    Attributes:
        model: The global model.
        layout: Names and shapes of its shared parameters, personal parameters and buffers.
        params: The global model's shared parameters as a flat vector, [P].
        client_params: Each client's shared parameters, [K, P], possibly computed on demand.
        averaged_buffers: The buffers of the global model, [B]; () if the server averages none.
        merged: LoRA weight changes that training has merged into the base model, by layer name.
        clients: The clients' states; a `ClientTable` if they are in this process.
        companion: The component that trains additional personalized models, if there is one.
        separate: "" if all clients have the same shared parameters. Otherwise "beside" if there is
            also a global model, or "instead" if there is none.
        sim: The simulation for fine-tuning; None after the result was pickled.
        history: The metrics of each round.
    """

    model: nn.Module
    layout: Layout
    params: Tensor
    client_params: Tensor | LazyRows
    averaged_buffers: Tree
    merged: dict[str, Tensor]
    clients: Tree
    companion: Companion | None
    separate: Separate
    sim: Simulation | None
    history: list[Row]

    @property
    def has_personal_parts(self) -> bool:
        """True if parameters or buffers of the global model stay on the clients."""
        averaged = is_present(self.averaged_buffers) or not self.layout.buffers.names
        return bool(self.layout.personal.names) or not averaged

    @property
    def has_personal(self) -> bool:
        """True if each client has a personalized model, with parts that stay on the client."""
        return self.companion is not None or self.has_personal_parts

    @property
    def client_model_kind(self) -> Literal["", "parts", "beside", "instead"]:
        """The kind of per-client models, or "" for none; see `Result.own_models`."""
        if self.has_personal_parts:
            return "parts"
        return self.separate or ("" if self.companion is None else "beside")

    @property
    def has_local_client_models(self) -> bool:
        """True if the clients have personalized models, and their states are in this process."""
        return bool(self.client_model_kind) and isinstance(self.clients, ClientTable)

    @property
    def rounds_and_steps(self) -> tuple[int, int]:
        """Numbers of rounds and of local steps at the end of the run."""
        local_steps = self.history[-1]["local_steps"] if self.history else 0
        return len(self.history), local_steps

    def gather_client_parts(self, client: int) -> tuple[Tensor, LocalParts]:
        """Return one client's shared parameters [P], and its personal parameters and buffers."""
        models, personal = self._gather_unshared(np.array([client]))
        params = self.client_params[client] if is_absent(models) else models[0]
        return params, take(personal, 0)

    def gather_personal_tensors(self, clients: IntArray) -> dict[str, Tensor]:
        """Return these clients' personal parameters and buffers by name, each [S, ...]."""
        models, personal = self._gather_unshared(clients)
        named = {}
        for spec, rows in _iter_specs_and_flat_vectors(self.layout, models, personal):
            named |= spec.named(rows)
        return named

    def stack_client_models(self, clients: IntArray) -> tuple[Tensor, LocalParts]:
        """Return these clients' shared parameters [S, P], and personal parameters and buffers."""
        averaged = expand(self.averaged_buffers, len(clients))
        if not self.client_model_kind:
            return expand(self.params, len(clients)), LocalParts((), averaged)
        models, personal = self._gather_unshared(clients)
        parts = personal._replace(buffers=averaged) if is_absent(personal.buffers) else personal
        params = self.client_params[clients] if is_absent(models) else models
        return params, parts

    def iter_client_models(self) -> Iterator[nn.Module]:
        """Yield each client's personalized model; nothing if there are none in this process.

        The same module is reused, so each model is valid only until the next one is yielded.
        """
        if not self.has_local_client_models:
            return
        model = _copy_model_for_loading(self.model, self.layout)
        for client in range(len(self.clients)):
            yield load_model_params(model, self.layout, *self.gather_client_parts(client))

    def _gather_unshared(self, clients: IntArray) -> tuple[Tree, LocalParts]:
        """Return the personal tensors of these clients' models, every tensor [S, ...].

        The first item is the parameters of complete personalized models, [S, P]; () where there are
        none. The second item is the personal parameters and buffers.
        """
        received = self.client_params[torch.from_numpy(clients).to(self.params.device)]
        separate = received if self.separate else ()
        if not isinstance(self.clients, ClientTable):
            if self.has_personal:
                raise ValueError("personal parts of a model never leave the clients' machines")
            return separate, LocalParts()
        states = self.clients.take(clients)
        if self.companion is None:
            return separate, states.personal.parts
        parts = build_personal_params_and_buffers(
            states.personal, self.averaged_buffers, len(clients)
        )
        return compute_personalized_models(
            self.companion,
            self.sim,
            ids=clients,
            states=states,
            received_params=received,
            parts=parts,
            run_length=self.rounds_and_steps,
        )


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

    `ids` are the clients, [S], and `received_params` the shared parameters that each would receive,
    [S, P]. Every tensor in `states` and in the personal `parts` is [S, ...]. `sim` is None if the
    result was pickled or copied.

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

    The `steps` are plain local steps on the inputs and targets `data`, with the loss, optimizer and
    batch size of `sim`. If `lr` is None, they continue with the run's learning rate.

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

    See `load_model_params` for the vectors. Frozen parameters are shared with `model`.
    """
    return load_model_params(_copy_model_for_loading(model, layout), layout, params, parts)


def _copy_model_for_loading(model: nn.Module, layout: Layout) -> nn.Module:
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
        for spec, values in _iter_specs_and_flat_vectors(layout, params, parts):
            load_flat_vector(model, values, spec)
    return model


def _iter_specs_and_flat_vectors(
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


class DeferredModelCopy:
    """A trained model that shares the memory of its frozen parameters with the initial model.

    A `Result` holds this wrapper, and copies those parameters only when `result.model` is read.

    Attributes:
        module: The trained model, which must not be modified.
    """

    def __init__(self, module: nn.Module) -> None:
        self.module = module
        self._checksums = compute_frozen_checksums(module)

    def check_frozen_unchanged(self) -> None:
        """Raise RuntimeError if a frozen parameter has changed since the run."""
        if name := find_changed_frozen_parameter(self.module, self._checksums):
            raise RuntimeError(
                f"the frozen parameter {name}, which this result shares with the initial model, has"
                " changed since the run; read result.model before you change the initial model, or"
                " give simulate a copy.deepcopy of it"
            )


def resolve_deferred_model_copy(model: nn.Module | DeferredModelCopy) -> nn.Module:
    """Return a result's model as a plain module, with copies of any shared frozen parameters."""
    if not isinstance(model, DeferredModelCopy):
        return model
    model.check_frozen_unchanged()
    return unshare_frozen_parameters(model.module)


def unshare_frozen_parameters(model: nn.Module) -> nn.Module:
    """Return a deep copy of a model, so that no other model shares its frozen parameters.

    A model without frozen parameters is returned as it is. If memory is short, the copy still
    shares them, and a warning says so.
    """
    if not (frozen := find_shareable_frozen_parameters(model)):
        return model
    if has_memory_to_copy(frozen.values()):
        return deepcopy(model)
    log.warning(
        "the memory is too small for another %.3g GB of frozen parameters, so this model shares"
        " them with the run's other models; a change in place, such as peft's merge_and_unload(),"
        " changes all of these models",
        count_frozen_bytes(model) / 1e9,
    )
    return copy_sharing_frozen(model)
