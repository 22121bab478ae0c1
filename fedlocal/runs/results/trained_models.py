"""Assemble each client's model from the final states of a run."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.objective import Layout
from fedlocal.objective.gradients import LocalParts
from fedlocal.rounds.client_table import ClientTable
from fedlocal.rounds.metrics import Row
from fedlocal.rounds.population import build_personal_params_and_buffers
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.results.personalized_models import (
    compute_personalized_models,
    copy_model_for_loading,
    iter_specs_and_flat_vectors,
    load_model_params,
)
from fedlocal.slots import Companion
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.lazy_rows import LazyRows
from fedlocal.vectors.trees import Tree, expand, is_absent, is_present, take

# Whether clients have separate models "beside" a global model, "instead" of one, or not at all.
Separate = Literal["", "beside", "instead"]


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
        for spec, rows in iter_specs_and_flat_vectors(self.layout, models, personal):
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
        model = copy_model_for_loading(self.model, self.layout)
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
