"""Construction of a run's result from its state."""

from typing import Any

from torch import Tensor, nn

from fedlocal.data.clients.batches import find_smallest_batch_size
from fedlocal.objective.class_means import remove_class_means
from fedlocal.objective.network.evaluation_state import use_train_mode
from fedlocal.objective.network.frozen import copy_sharing_frozen
from fedlocal.rounds.evaluations.client_columns import list_score_names
from fedlocal.rounds.evaluations.client_scores import GLOBAL_PREFIX
from fedlocal.rounds.evaluations.evaluated_model import (
    can_client_models_differ,
    compute_consensus_model,
    find_model_index,
)
from fedlocal.rounds.goal import summarize_budget
from fedlocal.rounds.ledger import Ledger
from fedlocal.rounds.metrics import has_exchanged_bytes, summarize_exchanged_bytes
from fedlocal.rounds.progress import Progress, is_finished
from fedlocal.rounds.run_state import RunState
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.results.client_models import Separate, drop_unneeded_datasets
from fedlocal.runs.results.model_privacy import EPSILON_OF_RUN
from fedlocal.runs.results.pretrained import compute_merged_lora_deltas
from fedlocal.runs.results.result import DeferredModelCopy, Result
from fedlocal.runs.results.summary import (
    describe_optimization_settings,
    get_client_sites,
    get_lazy_client_params,
)
from fedlocal.runs.results.workload import summarize_workload
from fedlocal.utils.run_warnings import get_warning_log
from fedlocal.vectors.rows import LazyRows
from fedlocal.vectors.trees import is_present, load_flat_vector


def build_run_result(sim: Simulation, progress: Progress, evaluate: bool = True) -> Result:
    """Build the `Result` of a `Strategy`'s run: its models, metrics and final states.

    Args:
        sim: The run.
        progress: The state and metrics after the last completed round.
        evaluate: Whether to compute the clients' test scores if the last round did not.
    """
    state = progress.state
    history = progress.history
    best = progress.best
    models = get_lazy_client_params(sim, state)
    params = compute_consensus_model(sim, state)
    has_finished = is_finished(sim, progress)
    return Result(
        history=history,
        model=DeferredModelCopy(build_global_or_mean_model(sim, state)),  # type: ignore[arg-type]
        params=params,
        client_params=models,  # type: ignore[arg-type]
        server_state=state.server,
        clients=state.clients,
        ledger=_build_ledger(sim, progress),
        layout=sim.objective.layout,
        executor=progress.executor,
        seed=sim.seed,
        to_target=sim.goal.summary(history),
        is_finished=has_finished,
        divergence=state.divergence,
        best=None if best is None else _build_result_at_past_round(sim, progress, best.state),
        client_scores=_list_client_scores(sim, state, models, evaluate),
        seconds=state.seconds,
        privacy={} if sim.account is None else sim.account.report(state.round_index),
        companion=sim.strategy.companion,
        sim=drop_unneeded_datasets(sim),
        separate=_classify_model_sharing(sim, state),
        merged=compute_merged_lora_deltas(sim.objective.spec, sim.start, params),
        training_protocol=describe_optimization_settings(sim),
        budget=summarize_budget(sim.goal),
        stored_warnings=get_warning_log().messages,
        exchanged=summarize_exchanged_bytes(state),
        workload=summarize_workload(sim) if has_exchanged_bytes(state) and has_finished else None,
    )


def _build_ledger(sim: Simulation, progress: Progress) -> Ledger:
    """Return the run's ledger, the log of bytes sent and local steps taken in each round."""
    batch_size = find_smallest_batch_size(sim.batch_size)
    return Ledger(tuple(progress.records), sim.widths, batch_size, sim.step_gradients)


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


def _classify_model_sharing(sim: Simulation, state: RunState) -> Separate:
    """Return how the clients' models relate to the global model, for `Result.separate`.

    Returns:
        "" if all clients have the same shared parameters. Otherwise "beside" if there is also a
        global model, as with gossip, or "instead" if there is none, as with local-only training.
    """
    if not can_client_models_differ(sim, state):
        return ""
    return "instead" if sim.strategy.mixing.suits_clients else "beside"


def _build_result_at_past_round(sim: Simulation, progress: Progress, state: RunState) -> Result:
    """Return the result as of the earlier round that ended in `state`, such as the best round."""
    rounds = state.round_index
    earlier_progress = progress._replace(
        state=state, history=progress.history[:rounds], records=progress.records[:rounds], best=None
    )
    # Clients are not evaluated again, because the nodes of a deployment keep no earlier state.
    result = build_run_result(sim, earlier_progress, evaluate=False)
    if sim.account is not None:
        result.privacy[EPSILON_OF_RUN] = sim.account.epsilon(progress.state.round_index)
    return result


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
