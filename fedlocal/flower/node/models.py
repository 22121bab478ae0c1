"""Write the trained model into a node's folder, when the server sends its closing message."""

import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from flwr.app import RecordDict
from torch import Tensor, nn

from fedlocal.flower.node.node import Node
from fedlocal.flower.node.store import NodeStore
from fedlocal.flower.protocol.records import (
    CLOSING,
    GLOBAL_MODEL,
    TrainRequest,
    decode_global_model,
)
from fedlocal.methods.simulation import get_scoring_settings
from fedlocal.objective.gradients import LocalParts
from fedlocal.runs.results.model_files import SiteModelInfo, read_site_model_info, write_site_model
from fedlocal.runs.results.pretrained import compute_merged_lora_deltas
from fedlocal.runs.results.result_files import ScoringRecord
from fedlocal.runs.results.run_result import copy_initial_model
from fedlocal.runs.results.tensor_files import UNPROTECTED, get_dp_guarantee
from fedlocal.runs.results.trained_models import compute_personalized_models, load_model_params
from fedlocal.settings.compose import build_run_metadata, compose
from fedlocal.utils.files.run_layout import IMAGE_FORMAT, PREPARATION, SCORING
from fedlocal.utils.text import escape_control_characters
from fedlocal.vectors.trees import take

if TYPE_CHECKING:
    from fedlocal.flower.node.method_node import MethodNode

MODELS = "models"
# Characters that are kept of a run's name.
MAX_NAME_LENGTH = 60


def save_final_models(
    node: Node,
    store: NodeStore,
    request: TrainRequest,
    content: RecordDict,
    site: str,
    node_folder: Path,
) -> None:
    """Save the final global model, or the clients' personal models, in the node's folder.

    Args:
        node: The node that has received the server's last message of the run.
        store: The node's stored client states, from which personal models are computed.
        request: The decoded message, which names the clients and the round.
        content: The message's records. If they hold no global model, personal models are saved.
        site: The site's name, for the model's metadata.
        node_folder: The node's folder, under whose `models/` the files are written.

    Raises:
        KeyError, ValueError: The message is broken.
        LostError: The node has lost its clients' states.
    """
    sim = node.sim
    layout = node.sim.objective.layout
    plan = request.delivery.plan
    is_personalized = GLOBAL_MODEL not in content
    if is_personalized:
        rows = _compute_personal_models(node, store, request)
    else:
        rows = [decode_global_model(sim, content, plan.round_index)] * len(plan.members)
    trained = sorted({name for spec in layout for name in spec.names} - layout.shared.held)
    models = (
        (
            load_model_params(copy_initial_model(sim), layout, shared, parts),
            trained,
            compute_merged_lora_deltas(sim.objective.spec, sim.start, shared),
        )
        for shared, parts in rows
    )
    write_models(models, is_personalized, node, request, content, site, node_folder)


def write_models(
    models: Iterable[tuple[nn.Module, Sequence[str], Mapping[str, Tensor]]],
    is_personalized: bool,
    node: Node | MethodNode,
    request: TrainRequest,
    content: RecordDict,
    site: str,
    node_folder: Path,
) -> None:
    """Write a run's final models, with their preprocessing, to `models/RUN/` in a node's folder.

    A global model is written once. Several personal models get a subfolder per client.

    Args:
        models: For each requested client, the model, the names of its trained tensors, and the
            weight changes of layers into which adapters were merged.
        is_personalized: Whether these are the clients' personal models.
        node: The node, which knows the preprocessing of its data.
        request: The server's decoded last message of the run, which names the clients and the
            round.
        content: The records of that message, with the run's name and privacy guarantee.
        site: Name of the site.
        node_folder: The node's folder.
    """
    plan = request.delivery.plan
    closing = content.config_records[CLOSING]
    folder = _choose_model_folder(node_folder / MODELS, str(closing["name"]), request.run)
    config = _select_prediction_config(
        build_run_metadata(compose(request.run_spec.overrides))["config"]
    )
    guarantee = None
    if "epsilon" in closing:
        guarantee = UNPROTECTED if is_personalized else get_dp_guarantee(closing)
    scoring = ScoringRecord(get_scoring_settings(node.sim).scoring)
    described = {PREPARATION: node.preprocessing, IMAGE_FORMAT: node.image_format, SCORING: scoring}
    inputs = {name: one.to_json() for name, one in described.items() if one is not None}
    members = plan.members.tolist()
    is_shared = not is_personalized or len(members) == 1
    for client, model in zip(members, models, strict=True):
        metadata = SiteModelInfo(
            run=request.run,
            site=site,
            clients=members if is_shared else [client],
            round=plan.round_index,
            is_finished=bool(closing["finished"]),
            is_personalized=is_personalized,
            config=config,
        )
        model_folder = folder if is_shared else folder / str(client)
        write_site_model(model_folder, *model, inputs, metadata, guarantee)
        if is_shared:
            break
    print(
        escape_control_characters(f"the model after round {plan.round_index} is in {folder}"),
        flush=True,
    )


def _select_prediction_config(config: dict[str, Any]) -> dict[str, Any]:
    """Return the model, loss and file parsing settings of a run, to save with a trained model.

    Prediction needs no others. The seed must be left out, since it would reveal the DP noise.
    """
    reading = {key: config["dataset"].get(key) for key in ("header", "encoding", "decimal")}
    return {"model": config["model"], "loss": config.get("loss"), "dataset": reading}


def _compute_personal_models(
    node: Node, store: NodeStore, request: TrainRequest
) -> list[tuple[Tensor, LocalParts]]:
    """Compute the final personal model of each client that the server's request names.

    Returns:
        For each client, a pair: its values of the federated parameters as a flat vector, [P], and
        its client-only parameters and module buffers.
    """
    sim = node.sim
    plan = request.delivery.plan
    members = node.receive_broadcast(store, request.delivery)
    rows = members.compute_models()
    parts = members.personal_parts
    if (companion := sim.strategy.companion) is not None:
        end = plan.round_index, plan.first_step
        rows, parts = compute_personalized_models(
            companion, sim, plan.members, members.states, rows, parts, end
        )
    return [(row, take(parts, index)) for index, row in enumerate(rows)]


def _choose_model_folder(models_folder: Path, run_name: str, run_token: str) -> Path:
    """Return the subfolder of `models_folder` in which to save a run's model.

    The subfolder has the run's sanitized `run_name`. If it already holds another run's model, the
    first characters of the unique id `run_token` are appended.
    """
    folder = models_folder / (
        re.sub(r"[^\w.-]", "_", run_name).lstrip(".-")[:MAX_NAME_LENGTH] or run_token
    )
    stored = (read_site_model_info(candidate) for candidate in (folder, *folder.glob("*/")))
    is_available = next((one.run == run_token for one in stored if one is not None), True)
    return folder if is_available else folder.with_name(f"{folder.name}-{run_token[:8]}")
