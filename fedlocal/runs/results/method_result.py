"""The result of a `fedlocal.Method`'s run, whose models need not share one architecture."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal
from weakref import WeakSet

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from fedlocal.data.clients.batches import find_smallest_batch_size
from fedlocal.methods.clients import LocalClients
from fedlocal.methods.evaluation import is_higher_better
from fedlocal.methods.method import overrides_hook
from fedlocal.methods.optimizers import ClientOptimizer, find_active_lr_schedule
from fedlocal.methods.server import ServerRunner
from fedlocal.methods.simulation import MethodSimulation, MethodState
from fedlocal.methods.state.setup_objects import SetupObjectIndex
from fedlocal.objective.network.frozen import make_quantized_memo
from fedlocal.rounds.evaluations.columns import DIRECTIONS_KEY, select_direction_overrides
from fedlocal.rounds.goal import summarize_budget
from fedlocal.rounds.ledger import Ledger
from fedlocal.rounds.progress import Progress, is_finished
from fedlocal.runs.checkpoints.fingerprint import digest_array_contents
from fedlocal.runs.results.model_files import (
    delete_models,
    export_method_models,
    save_method_models,
)
from fedlocal.runs.results.result import Result, get_model_source, list_saved_results, select_models
from fedlocal.runs.results.result_files import save_ledger_and_client_scores
from fedlocal.runs.results.run_result import (
    describe_optimization_settings,
    get_client_sites,
    rewind_to_best,
)
from fedlocal.utils.files.selection import LAST
from fedlocal.utils.run_warnings import get_warning_log

# Returns a client's model and state, which the next call may overwrite.
LoadClient = Callable[[int], tuple[nn.Module, dict[Any, Any]]]

# The settings of a group that are compared, besides its learning rate.
_SETTINGS = ("weight_decay", "momentum", "nesterov", "dampening", "betas", "eps")


@dataclass(frozen=True, eq=False)
class _FinalClients:
    """Access to the clients' models and states after the last round of a `fedlocal.Method`.

    Attributes:
        count: Number of clients.
        load: Returns a client's model and state; None if the clients are on other machines.
        kind: "" if clients keep no models, "beside" if they keep models in addition to a global
            model, and "parts" if there is no complete global model.
        size: Number of trained parameters of the first client's model.
        directions: Whether higher is better, for each custom metric whose name does not show it.
    """

    count: int
    load: LoadClient | None
    kind: Literal["", "parts", "beside"]
    size: int
    directions: dict[str, bool] = field(default_factory=dict)

    def read(self, client: int) -> tuple[nn.Module, dict[Any, Any]]:
        """Return a client's model and state dict, which the next call may overwrite."""
        if self.load is None:
            raise ValueError("the clients' models and states never leave their machines")
        return self.load(client)

    def list_models(self) -> Iterator[nn.Module]:
        """Yield the clients' personalized models if they are in this process."""
        has_local_models = self.kind and self.load is not None
        return (self.read(client)[0] for client in range(self.count if has_local_models else 0))

    def __getstate__(self) -> dict[str, Any]:
        """Pickle copies of the models and states, in place of the run that holds them."""
        if self.load is None:
            return vars(self)
        copies = [
            _deep_copy_state((model if self.kind else None, state))
            for model, state in map(self.load, range(self.count))
        ]
        return vars(self) | {"load": copies.__getitem__}


class MethodResult(Result):
    """The `Result` of a run whose algorithm is a `fedlocal.Method`.

    `server_state` and `client_states` are the state dicts that the algorithm's hooks have filled.
    `model` is None, and `params` is empty, if the run has no global model.
    """

    clients: _FinalClients  # pyright: ignore[reportIncompatibleVariableOverride]

    def __getstate__(self) -> dict[str, Any]:
        return vars(self)

    @property
    def has_personal(self) -> bool:
        return bool(self.clients.kind)

    @property
    def own_models(self) -> Literal["", "parts", "beside", "instead"]:
        return self.clients.kind

    @property
    def client_states(self) -> list[dict[Any, Any]]:  # pyright: ignore[reportIncompatibleMethodOverride]
        return [
            _deep_copy_state(self.clients.read(client)[1]) for client in range(self.clients.count)
        ]

    def client_model(self, client: int) -> nn.Module:
        count = self.clients.count
        if not isinstance(client, int | np.integer) or not 0 <= client < count:
            raise IndexError(f"there is no client {client!r}; clients are 0 to {count - 1}")
        model = (
            get_model_source(self).clients.read(int(client))[0] if self.clients.kind else self.model
        )
        return _deep_copy_state(model).eval()

    def personal_tensors(self) -> dict[str, Tensor]:
        count = self.clients.count if self.clients.kind else 0
        models = [self.client_model(client).state_dict() for client in range(count)]
        if len({str({name: one.shape for name, one in model.items()}) for model in models}) > 1:
            raise ValueError("the clients' models differ in shape; use client_model(client)")
        if not models:
            return {}
        return {name: torch.stack([model[name] for model in models]) for name in models[0]}

    def adapted_model(self, *arguments: Any, **options: Any) -> nn.Module:
        raise ValueError(
            "a fedlocal.Method has its own training code; fine-tune a copy of result.model with it"
        )

    def evaluated_models(self, clients: Any) -> Any:
        raise ValueError("the models of a fedlocal.Method are no flat vectors; use client_model")

    def summary(self) -> dict[str, Any]:
        summary = super().summary()
        clients = self.clients
        if clients.kind and clients.load is not None:
            client_digests = [
                digest_array_contents(_flatten_parameters(model, self.last.params))
                for model in clients.list_models()
            ]
            digests = "".join([summary["params_sha256"], *client_digests]).encode()
            summary["params_sha256"] = digest_array_contents(np.frombuffer(digests, np.uint8))
        declared = {DIRECTIONS_KEY: clients.directions} if clients.directions else {}
        return summary | {"num_parameters": len(self.params) or clients.size} | declared

    def save_files(self, folder: Path, adapter_only: bool = False) -> None:
        delete_models(folder, LAST)
        for result, suffix in list_saved_results(self):
            client_models = get_model_source(result).clients.list_models()
            save_method_models(result.model, client_models, folder, suffix, adapter_only)
        save_ledger_and_client_scores(self.ledger, self.client_scores, folder)

    def save_pretrained(self, folder: str | Path) -> Path:
        return export_method_models(
            self.model, get_model_source(self).clients.list_models(), Path(folder)
        )


def build_method_result(sim: MethodSimulation, server: ServerRunner, progress: Progress) -> Result:
    """Build the `Result` of a `Method`'s run from its state and metrics in `progress`."""
    state: MethodState = progress.state  # type: ignore[assignment]
    server_state = server.load(state.server)
    model = server.model if server.is_model_used() else None
    # One copy of both, so that references from the state to the model stay intact.
    model, server_state = _deep_copy_state((model, server_state))
    params = sim.like if model is None else _flatten_parameters(model.eval(), sim.like)
    seconds = {"training": state.training_seconds, "evaluation": state.evaluation_seconds}
    unused: Any = None
    last = MethodResult(
        history=progress.history,
        model=unused if model is None else model,
        params=params,
        client_params=params.expand(len(sim.clients), -1),
        server_state=server_state,  # type: ignore[arg-type]
        clients=_build_final_client_loader(sim, server, progress),
        ledger=Ledger(
            tuple(progress.records),
            sim.data.widths,
            find_smallest_batch_size(sim.data.batch_size),
            sim.method.gradients_per_step,
        ),
        layout=unused,
        executor=progress.executor,
        seed=sim.seed,
        to_target=sim.goal.summary(progress.history),
        is_finished=is_finished(sim, progress),
        divergence=state.divergence,
        best=progress.best and build_method_result(sim, server, rewind_to_best(progress)),
        client_scores=_list_client_scores(sim, state),
        seconds=seconds | {"other": max(0.0, state.wall_seconds - sum(seconds.values()))},
        training_protocol=describe_optimization_settings(sim),
        budget=summarize_budget(sim.goal),
        stored_warnings=get_warning_log().messages,
    )
    return select_models(last)


def _build_final_client_loader(
    sim: MethodSimulation, server: ServerRunner, progress: Progress
) -> _FinalClients:
    """Return an object that loads each client's final model and state on demand."""
    if not sim.keeps_models:
        kind = ""
    elif server.has_global_model:
        kind = "beside"
    else:
        kind = "parts"
    columns = [name for row in progress.history[-1:] for name in row]
    # The metric's direction does not apply to its count or its standard deviation over clients.
    declared = {
        column: is_higher_better(sim, column)
        for column in columns
        if not column.endswith(("_n", "_std"))
    }
    clients = _FinalClients(
        count=len(sim.clients),
        load=None,
        kind=kind,
        size=sim.num_trained_parameters,
        directions=select_direction_overrides(declared),
    )
    if not isinstance(sim.population, LocalClients):
        return clients
    load = sim.population.get_runner(sim).load
    stored: Any = progress.state.clients
    return replace(clients, load=lambda client: load(client, stored[client]))


def _deep_copy_state(value: Any) -> Any:
    """Return a deep copy of models or their state, including objects that `deepcopy` mishandles.

    These are non-leaf tensors, as in pruned layers, quantized weights, and optimizers that never
    called `Optimizer.__init__`.
    """
    parts = SetupObjectIndex([("", value)]).by_path.values()
    memo = dict[int, Any]()
    memo |= {id(t): t.detach().clone() for t in parts if isinstance(t, Tensor) and not t.is_leaf}
    memo |= make_quantized_memo(parts)
    uninitialized = [
        part
        for part in parts
        if isinstance(part, torch.optim.Optimizer) and not hasattr(part, "defaults")
    ]
    memo |= {id(optimizer): object.__new__(type(optimizer)) for optimizer in uninitialized}
    for optimizer in uninitialized:
        vars(memo[id(optimizer)]).update(deepcopy(vars(optimizer), memo))
    return deepcopy(value, memo)


def _flatten_parameters(model: nn.Module, like: Tensor) -> Tensor:
    """Concatenate a model's trainable parameters into one detached vector.

    `like` is an empty vector, which gives the dtype and device if there are no such parameters.
    """
    trained = [param.detach().reshape(-1) for param in model.parameters() if param.requires_grad]
    return torch.cat([like, *trained])


def _list_client_scores(sim: MethodSimulation, state: MethodState) -> tuple[dict[str, Any], ...]:
    """Return a dict for each evaluated client, with its id, example counts and test metrics."""
    if sim.client_test is None or not state.client_scores:
        return ()
    names = sim.clients.names
    sites = get_client_sites(sim)
    scores = sorted(state.client_scores.items())
    metrics = dict.fromkeys(name for _, score in scores for name in score.values)
    return tuple(
        {
            "client": client,
            **({} if names is None else {"name": names[client]}),
            **({} if sites is None else {"site": sites[client]}),
            "train_examples": int(sim.clients.sizes[client]),
            "test_examples": len(sim.client_test.rows[client]),
            **(metrics | score.values),
        }
        for client, score in scores
    )


class ParameterGroupRecorder:
    """Records the optimizer parameter groups of a custom `Method.train`, for the run's summary.

    Each client optimizer in this process is inspected at its first step of a round.

    Attributes:
        groups: A text such as "lr x 0.1" for each group that overrides its optimizer's defaults;
            None until a step has been seen. Only the latest round with a step counts, so that a
            resumed run has the same summary.
    """

    def __init__(self, sim: MethodSimulation) -> None:
        self._sim = sim
        self.groups: list[str] | None = None

    @contextmanager
    def observe_round(self) -> Iterator[None]:
        """Record the parameter groups used in the enclosed round, if `train` is overridden."""
        if not overrides_hook(self._sim.method, "train"):
            yield
            return
        seen = WeakSet[Optimizer]()
        descriptions = set[str]()

        def read_groups(optimizer: Optimizer, *_: Any) -> None:
            # Only a client's hook has a schedule; the server may have an optimizer too.
            if find_active_lr_schedule() is not None and optimizer not in seen:
                seen.add(optimizer)
                if len(optimizer.param_groups) == 1 and not isinstance(optimizer, ClientOptimizer):
                    descriptions.add("")
                    return
                for group in optimizer.param_groups:
                    descriptions.add(" ".join(_list_group_overrides(group, optimizer.defaults)))

        with register_optimizer_step_pre_hook(read_groups):
            yield
        if descriptions:
            self.groups = sorted(descriptions - {""})


def _list_group_overrides(group: Mapping[str, Any], defaults: Mapping[str, Any]) -> Iterator[str]:
    """Yield a text such as "lr x 0.1" for each default that a parameter group overrides."""
    # The run's schedule keeps `lr_factor`, and torch's schedulers keep `initial_lr`.
    factor = group.get("lr_factor")
    lr = group.get("initial_lr", group.get("lr"))
    if factor is None and lr is not None and defaults.get("lr"):
        factor = float(lr) / float(defaults["lr"])
    if factor is not None and factor != 1:
        yield f"lr x {factor:.4g}"
    for key in _SETTINGS:
        if key in defaults and group.get(key) != defaults[key]:
            yield f"{key}={group.get(key)}".removesuffix(".0")
