"""Build a run's result from its state, and describe its sites, devices and training protocol."""

import re
from collections import Counter
from collections.abc import Sequence
from functools import cache, partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.data.clients.batches import find_smallest_batch_size
from fedlocal.methods.method import overrides_hook
from fedlocal.methods.simulation import AnySimulation, MethodSimulation, get_device
from fedlocal.objective.class_means import remove_class_means
from fedlocal.objective.network.frozen import copy_sharing_frozen
from fedlocal.objective.network.model import use_train_mode
from fedlocal.rounds.evaluations.client_columns import list_score_names
from fedlocal.rounds.evaluations.client_scores import GLOBAL_PREFIX
from fedlocal.rounds.evaluations.evaluated_model import (
    can_client_models_differ,
    compute_client_models_lazily,
    compute_consensus_model,
    find_model_index,
    has_per_client_models,
)
from fedlocal.rounds.goal import summarize_budget
from fedlocal.rounds.interfaces import SitePopulation
from fedlocal.rounds.ledger import Ledger
from fedlocal.rounds.messages.exchanged_bytes import has_exchanged_bytes, summarize_exchanged_bytes
from fedlocal.rounds.progress import Progress, is_finished
from fedlocal.rounds.run_state import RunState
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.results.pretrained import compute_merged_lora_deltas
from fedlocal.runs.results.result import Result, select_models, set_result_fields
from fedlocal.runs.results.scoring_record import ScoringRecord
from fedlocal.runs.results.tensor_files import EPSILON_OF_RUN
from fedlocal.runs.results.timing import summarize_workload
from fedlocal.runs.results.trained_models import DeferredModelCopy, Separate, drop_unneeded_datasets
from fedlocal.slots import Guarantee, InnerOptimiser, Mixing
from fedlocal.slots.component import is_shipped_with_fedlocal
from fedlocal.slots.correction import Chain, decay_of
from fedlocal.slots.inner import SGD
from fedlocal.slots.inner.wrappers import OptimizerWrapper
from fedlocal.utils.machine.device import describe_device
from fedlocal.utils.run_warnings import get_warning_log
from fedlocal.vectors.rows import LazyRows
from fedlocal.vectors.trees import is_present, load_flat_vector

# Matches what `describe_devices` returns for a run with nodes.
NODE_DEVICES_PATTERN = re.compile(r"\bdevice [^;]+; nodes: .+")


def build_run_result(sim: Simulation, progress: Progress, evaluate: bool = True) -> Result:
    """Build the `Result` of a `Strategy`'s run: its models, metrics and final states.

    With `evaluate`, the clients' test scores are computed if the last round has none.
    """
    state = progress.state
    history = progress.history
    if isinstance(sim.population, SitePopulation) and has_per_client_models(sim):
        fetch = cache(partial(compute_client_models_lazily, sim, state))
        models = _RemoteClientParams(np.arange(len(sim.clients)), lambda ids: fetch()[ids])
    else:
        models = compute_client_models_lazily(sim, state)
    params = compute_consensus_model(sim, state)
    has_finished = is_finished(sim, progress)
    separate: Separate = ""
    if can_client_models_differ(sim, state):
        separate = "instead" if sim.strategy.mixing.suits_clients else "beside"
    batch_size = find_smallest_batch_size(sim.batch_size)
    last = Result(
        history=history,
        model=DeferredModelCopy(build_global_or_mean_model(sim, state)),  # type: ignore[arg-type]
        params=params,
        client_params=models,  # type: ignore[arg-type]
        server_state=state.server,
        clients=state.clients,
        ledger=Ledger(tuple(progress.records), sim.widths, batch_size, sim.step_gradients),
        layout=sim.objective.layout,
        executor=progress.executor,
        seed=sim.seed,
        to_target=sim.goal.summary(history),
        is_finished=has_finished,
        divergence=state.divergence,
        best=None if progress.best is None else _build_best_result(sim, progress),
        client_scores=_list_client_scores(sim, state, models, evaluate),
        seconds=state.seconds,
        privacy={} if sim.account is None else sim.account.report(state.round_index),
        companion=sim.strategy.companion,
        sim=drop_unneeded_datasets(sim),
        separate=separate,
        merged=compute_merged_lora_deltas(sim.objective.spec, sim.start, params),
        training_protocol=describe_optimization_settings(sim),
        budget=summarize_budget(sim.goal),
        stored_warnings=get_warning_log().messages,
        exchanged=summarize_exchanged_bytes(state),
        workload=summarize_workload(sim) if has_exchanged_bytes(state) and has_finished else None,
    )
    return select_models(last)


def _build_best_result(sim: Simulation, progress: Progress) -> Result:
    """Return the result as of the run's best round."""
    # Nodes cannot score an earlier round, because they keep no earlier state.
    is_local = not isinstance(sim.population, SitePopulation)
    result = build_run_result(sim, rewind_to_best(progress), evaluate=is_local)
    if sim.account is not None:
        result.privacy[EPSILON_OF_RUN] = sim.account.epsilon(progress.state.round_index)
    return result


def rewind_to_best(progress: Progress) -> Progress:
    """Return the progress as it was after the run's best round."""
    assert progress.best is not None
    state = progress.best.state
    history = progress.history[: state.round_index]
    records = progress.records[: state.round_index]
    return progress._replace(state=state, history=history, records=records, best=None)


def _list_client_scores(
    sim: Simulation, state: RunState, client_params: Tensor | LazyRows, evaluate_if_missing: bool
) -> tuple[dict[str, Any], ...]:
    """Return a dict for each evaluated client, with its id, example counts and test metrics.

    With `evaluate_if_missing`, the metrics are computed if `state` has none. `client_params` holds
    each client's parameters, [K, P], from which a clustered run finds the client's cluster.
    """
    scores = state.client_scores
    if sim.client_test is None or (scores is None and not evaluate_if_missing):
        return ()
    if scores is None:
        scores = sim.population.compute_scores(sim, state, sim.client_ids)
    names = sim.clients.names
    sites = get_client_sites(sim)
    has_clusters = sim.strategy.mixing.clients_choose
    metrics = list_score_names(scores.values())
    rows = list[dict[str, Any]]()
    for client, score in sorted(scores.items()):
        row: dict[str, Any] = {"client": client}
        if names is not None:
            row["name"] = names[client]
        if sites is not None:
            row["site"] = sites[client]
        row["train_examples"] = len(sim.clients.examples(client))
        row["test_examples"] = len(sim.client_test.rows[client])
        if has_clusters:
            row["cluster"] = find_model_index(state.server.anchor, client_params[client])
        row |= {name.replace(GLOBAL_PREFIX, "global_"): score.values.get(name) for name in metrics}
        rows.append(row)
    return tuple(rows)


def copy_initial_model(sim: Simulation) -> nn.Module:
    """Return the initial model in eval mode, as a copy that shares the run's frozen parameters."""
    model = copy_sharing_frozen(sim.objective.evaluated)
    if sim.strategy.mixing.exchanges is not None:
        model = remove_class_means(model)
    for name in sim.objective.spec.held:
        model.get_parameter(name).requires_grad_(False)
    return model


def build_global_or_mean_model(sim: Simulation, state: RunState) -> nn.Module:
    """Return the global model, or the mean of the clients' models, as a module in eval mode.

    The module shares the run's frozen parameters.
    """
    model = copy_initial_model(sim)
    with use_train_mode(model):
        if sim.strategy.mixing.exchanges is None:
            load_flat_vector(model, compute_consensus_model(sim, state), sim.objective.spec)
        if is_present(sim.averaged_buffers):
            load_flat_vector(model, state.server.buffers, sim.objective.layout.buffers)
    return model


def attach_scoring_record(result: Result, record: ScoringRecord) -> None:
    """Store on a result how metrics interpret outputs, for its summary."""
    set_result_fields(result, scoring_record=record.to_dict())


class _RemoteClientParams(LazyRows):
    """The parameters of remote clients, [K, P]; all are fetched when the first row is read."""


def fetch_remote_client_params(result: Result) -> Result:
    """Download a result's lazily loaded remote client parameters now, and return the result.

    A result that is built during a run needs this, because remote clients keep no earlier state.
    """
    rows = vars(result)["client_params"]
    if isinstance(rows, _RemoteClientParams):
        vars(result)["client_params"] = rows[:]
    return result


def get_client_sites(sim: AnySimulation) -> tuple[str, ...] | None:
    """Return the name of the remote machine (site) that hosts each client.

    Returns None if there are no named sites, or if their names only repeat the clients' names.
    """
    names = (
        sim.population.get_site_names(sim) if isinstance(sim.population, SitePopulation) else None
    )
    return None if names == sim.clients.names else names


def summarize_sites(sim: AnySimulation, ledger: Ledger) -> dict[str, Any]:
    """Return the run summary's entries about remote client machines; {} for in-process clients."""
    if not isinstance(sim.population, SitePopulation):
        return {}
    return sim.population.summarize_sites(sim, ledger)


def get_node_devices(sim: AnySimulation) -> tuple[str, ...]:
    """Return each Flower node's device, ordered by partition id; () for in-process clients."""
    return sim.population.node_devices if isinstance(sim.population, SitePopulation) else ()


def describe_devices(sim: AnySimulation, planned: Sequence[torch.device] = ()) -> str:
    """Describe the compute devices of the server and of any client processes (nodes).

    An example is "device cpu; nodes: 2 on cuda:0 (NVIDIA A100), 1 on cpu". Until the nodes have
    reported their devices, the text has the `planned` ones.
    """
    server = f"device {describe_device(get_device(sim))}"
    names = get_node_devices(sim) or map(describe_device, planned)
    nodes = ", ".join(f"{count} on {name}" for name, count in Counter(names).items())
    return f"{server}; nodes: {nodes}" if nodes else server


def describe_optimization_settings(sim: AnySimulation) -> dict[str, Any]:
    """Return a run's training protocol: client optimizer, clipping and aggregation weights.

    Reports compare these settings between runs. Values that only user code knows are left out.
    """
    if isinstance(sim, MethodSimulation):
        return _describe_method_optimization(sim)
    protocol = _describe_optimizer(sim.strategy.inner)
    for part in Chain(sim.strategy.correction).parts:
        if is_shipped_with_fedlocal(type(part)) and (decay := decay_of(part)):
            protocol["weight_decay"] = protocol.get("weight_decay", 0) + decay
    clipping = {"clip_norm": float(sim.objective.clip_norm or 0)}
    weights = _describe_client_weighting(sim.strategy.mixing)
    return protocol | clipping | weights


def _describe_method_optimization(sim: MethodSimulation) -> dict[str, Any]:
    """Return the optimizer, clipping and weighting settings that a `Method` is known to use.

    If `train` is overridden, the optimizer and clipping are included only if a setting requires the
    hook to use `client.optimizer()`. If `aggregate` is overridden, the weights are left out.
    """
    protocol = sim.protocol
    settings = _describe_optimizer(protocol.inner) | {"clip_norm": float(protocol.clip_norm or 0)}
    if overrides_hook(sim.method, "train"):
        # The hook may keep its optimizer between rounds, or build one of its own.
        is_used = any(protocol.list_step_settings())
        settings = {key: value for key, value in settings.items() if is_used and key != "buffers"}
        # Unknown, until `ParameterGroupRecorder` has seen a step.
        settings["parameter_groups"] = None
    return settings | (
        {} if overrides_hook(sim.method, "aggregate") else {"weights": protocol.weights}
    )


def _describe_optimizer(client_optimizer: InnerOptimiser) -> dict[str, Any]:
    """Return a client optimizer's name and, if it is built in, hyperparameters such as momentum."""
    if not is_shipped_with_fedlocal(type(client_optimizer)):
        return {"optimizer": type(client_optimizer).__name__}
    if isinstance(client_optimizer, OptimizerWrapper):
        return _describe_optimizer(client_optimizer.inner)
    name = (
        "SGD"
        if isinstance(client_optimizer, SGD)
        else type(client_optimizer).__name__.removeprefix("Layered")
    )
    is_grouped = getattr(client_optimizer, "decayed", "") == "matrices" and getattr(
        client_optimizer, "weight_decay", 0
    )
    return {
        "optimizer": name,
        "parameter_groups": ["weight_decay=0"] if is_grouped else [],
        "momentum": float(getattr(client_optimizer, "momentum", 0)),
        "nesterov": bool(getattr(client_optimizer, "nesterov", False)),
        "betas": [*map(float, getattr(client_optimizer, "betas", ()))],
        "weight_decay": float(getattr(client_optimizer, "weight_decay", 0)),
        "buffers": getattr(client_optimizer, "buffers", None),
    }


def _describe_client_weighting(mixing: Mixing) -> dict[str, str]:
    """Return how the aggregation rule `mixing` weights clients, as {"weights": name}.

    The name is "examples", "batch_size" or "uniform"; any other or unknown weighting gives {}.
    """
    if not is_shipped_with_fedlocal(type(mixing)):
        return {}
    if (weights := getattr(mixing, "weights", "")) in ("examples", "batch_size"):
        return {"weights": weights}
    has_special_weights = mixing.reads_losses or Guarantee.EQUAL_WEIGHTS in mixing.breaks
    is_plain = hasattr(mixing, "weights") or type(mixing).weigh is Mixing.weigh
    return {"weights": "uniform"} if is_plain and not has_special_weights else {}
