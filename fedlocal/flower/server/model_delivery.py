"""Send the closing message, on which each site writes its trained model."""

from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import RecordDict
from safetensors.torch import load_file

from fedlocal.flower.protocol.method_payloads import EMPTY_PAYLOAD
from fedlocal.flower.protocol.records import (
    NO_ROUND,
    Delivery,
    RunSpec,
    TrainRequest,
    encode_global_model,
    encode_run_end_notice,
    encode_train_request,
    list_partition_clients,
)
from fedlocal.flower.protocol.sites import format_site_names
from fedlocal.flower.server.method_population import MethodNodes
from fedlocal.flower.server.quorum import request_until_quorum
from fedlocal.flower.server.round_requests import Request, build_round_requests, serialize_requests
from fedlocal.flower.server.site_registry import SiteRegistry
from fedlocal.methods.packing import Packed
from fedlocal.methods.server import ServerRunner
from fedlocal.methods.simulation import AnySimulation, MethodSimulation, MethodState
from fedlocal.rounds.evaluations.evaluated_model import (
    can_client_models_differ,
    compute_consensus_model,
    has_per_client_models,
    plan_evaluation,
)
from fedlocal.rounds.progress import Progress
from fedlocal.rounds.run_state import RunState
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.results.tensor_files import get_dp_guarantee
from fedlocal.utils.files.run_layout import MODEL
from fedlocal.utils.files.selection import select_round
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


def deliver_models(
    sim: AnySimulation,
    registry: SiteRegistry,
    progress: Progress,
    folder: Path,
    model_folder_name: str,
    is_finished: bool,
) -> bool:
    """Have each connected site save the trained model; return whether no site still lacks it.

    A site saves the run's global model, or its clients' personalized models. Sites that have been
    served after this round, or that do not store models, are skipped.

    `folder` is the run's folder, with its model, and `model_folder_name` names the model's folder
    at the sites. `is_finished` is False if the run was stopped.
    """
    state: Any = progress.state
    sites = registry.sites
    rounds_done = state.round_index
    clients = {
        partition: list_partition_clients(len(sim.clients), partition, len(sites))
        for partition, site in enumerate(sites)
        if site.keeps_models and site.model_round != rounds_done
    }
    clients = {partition: ids for partition, ids in clients.items() if len(ids)}
    if not clients:
        return True
    guarantee = None if sim.account is None else get_dp_guarantee(sim.account.report(rounds_done))
    ids = np.concatenate([*clients.values()])
    is_personal = (
        sim.keeps_models if isinstance(sim, MethodSimulation) else is_personalized(sim, state)
    )
    # The sites keep no personal parts of earlier rounds.
    best = None if is_personal else progress.best
    selected = select_round(best.state.round_index, state.divergence) if best else None
    source: Any = best.state if best and selected else state
    closing = encode_run_end_notice(model_folder_name, is_finished, guarantee, selected)
    if isinstance(sim, MethodSimulation):
        nodes = sim.population
        assert isinstance(nodes, MethodNodes)
        model = EMPTY_PAYLOAD if is_personal else _pack_method_model(sim, source)
        write_requests = partial(nodes.write_requests, state, dict.fromkeys(ids.tolist(), model))
        requests = nodes.create_requests(sim, state, ids.tolist())
    else:
        requests = build_round_requests(sim, state.clients, plan_evaluation(state, ids))
        if is_personal:
            write_requests = partial(serialize_requests, sim, state, registry.run_spec, sites=sites)
        else:
            file = folder / MODEL
            if has_per_client_models(sim) and file.exists():
                # The file spares another download of the models that the clients keep.
                params = sim.objective.spec.flat(load_file(file, str(sim.start.device)), sim.start)
            else:
                params = compute_consensus_model(sim, source)
            closing.update(encode_global_model(sim, params, source.server.buffers, rounds_done))
            write_requests = partial(_serialize_without_model, state, registry.run_spec)

    def write(requests: dict[int, Request]) -> dict[int, RecordDict]:
        return {p: RecordDict({**one, **closing}) for p, one in write_requests(requests).items()}

    written, _ = request_until_quorum(
        sim, registry, "evaluate", requests, write, lambda *_: True, min_replies=0
    )
    served = [p for p, ids in clients.items() if {*ids.tolist()} <= written.keys()]
    for partition in served:
        sites[partition].model_round = rounds_done
    registry.save()
    if served:
        names = format_site_names(sites[p] for p in served)
        print(f"the model is in the node's folder models/ at {names}")
    untrained = [sites[p] for p in served if (state.clients.counted[clients[p]] == NO_ROUND).any()]
    if is_personal and untrained:
        log.warning("the personal parts at %s were never trained", format_site_names(untrained))
    if lacking := [sites[p] for p in clients if p not in served]:
        log.warning(
            "the model has not reached %s; repeat the command later", format_site_names(lacking)
        )
    return not lacking


def _serialize_without_model(
    state: RunState, run_spec: RunSpec, requests: dict[int, Request]
) -> dict[int, RecordDict]:
    """Serialize model delivery requests without any model payload, by partition id.

    Each record only identifies the run and the site's clients. The caller adds the final model.
    """
    contents = {}
    for partition, request in requests.items():
        counted = state.clients.counted[request.plan.members]
        delivery = Delivery(
            request.plan, counted, model_indices=np.arange(0), has_full_models=True, payloads=()
        )
        train_request = TrainRequest(state.clients.run, run_spec, delivery)
        contents[partition] = encode_train_request(train_request)
    return contents


def _pack_method_model(sim: MethodSimulation, state: MethodState) -> Packed:
    """Return the global model of a `fedlocal.Method` as a message."""
    server = ServerRunner(sim)
    server.load(state.server)
    return server.pack_model()


def is_personalized(sim: Simulation, state: RunState) -> bool:
    """Return whether the run's result is a personalized model per client, not one global model."""
    is_separate = can_client_models_differ(sim, state) and sim.strategy.mixing.suits_clients
    return sim.has_personal or sim.strategy.companion is not None or is_separate
