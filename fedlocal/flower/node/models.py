"""Write the trained model into a node's folder, when the server sends its closing message."""

import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from fedlocal.flower.node.node import BaseNode, Node, SiteTask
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
from fedlocal.runs.results.run_result import copy_initial_model
from fedlocal.runs.results.scoring_record import ScoringRecord
from fedlocal.runs.results.tensor_files import UNPROTECTED, get_dp_guarantee
from fedlocal.runs.results.trained_models import compute_personalized_models, load_model_params
from fedlocal.settings.compose import build_run_metadata, compose
from fedlocal.utils.files.run_layout import IMAGE_FORMAT, PREPARATION, SCORING
from fedlocal.utils.text import escape_control_characters
from fedlocal.vectors.trees import take

MODELS = "models"
# Characters that are kept of a run's name.
MAX_NAME_LENGTH = 60


def save_final_models(node: Node, task: SiteTask) -> None:
    """Save the global model of the closing message, or else the clients' personal models.

    Raises:
        KeyError, ValueError: The message is broken.
        LostError: The node has lost its clients' states.
    """
    sim = node.sim
    layout = sim.objective.layout
    content = task.message.content
    plan = task.request.delivery.plan
    is_personalized = GLOBAL_MODEL not in content
    if is_personalized:
        rows = _compute_personal_models(node, task.store, task.request)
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
    write_models(models, is_personalized, node, task)


def write_models(
    models: Iterable[tuple[nn.Module, Sequence[str], Mapping[str, Tensor]]],
    is_personalized: bool,
    node: BaseNode[Any],
    task: SiteTask,
) -> None:
    """Write a run's final models, with their preprocessing, to `models/RUN/` in a node's folder.

    A global model is written once. Several personal models get a subfolder per client.

    Args:
        models: For each requested client, the model, the names of its trained tensors, and the
            weight changes of layers into which adapters were merged.
        is_personalized: Whether these are the clients' personal models.
        node: The node, which knows the preprocessing of its data.
        task: The closing message, with the run's name, round and privacy guarantee.
    """
    request = task.request
    plan = request.delivery.plan
    closing = task.message.content.config_records[CLOSING]
    folder = _choose_model_folder(Path(task.site.folder, MODELS), str(closing["name"]), request.run)
    settings = build_run_metadata(compose(request.run_spec.overrides))["config"]
    # Prediction needs no other settings. The seed must be left out, since it would reveal DP noise.
    reading = {key: settings["dataset"].get(key) for key in ("header", "encoding", "decimal")}
    config = {"model": settings["model"], "loss": settings.get("loss"), "dataset": reading}
    guarantee = None
    if "epsilon" in closing:
        guarantee = UNPROTECTED if is_personalized else get_dp_guarantee(closing)
    scoring = ScoringRecord(get_scoring_settings(node.sim).scoring)
    described = {PREPARATION: node.preprocessing, IMAGE_FORMAT: node.image_format, SCORING: scoring}
    inputs = {name: one.to_json() for name, one in described.items() if one is not None}
    is_selected = "selected_round" in closing
    model_round = int(str(closing.get("selected_round", plan.round_index)))
    members = plan.members.tolist()
    is_shared = not is_personalized or len(members) == 1
    for client, model in zip(members, models, strict=True):
        metadata = SiteModelInfo(
            run=request.run,
            site=task.site.name,
            clients=members if is_shared else [client],
            round=model_round,
            is_finished=bool(closing["finished"]),
            is_personalized=is_personalized,
            config=config,
            last_round=plan.round_index if is_selected else None,
        )
        model_folder = folder if is_shared else folder / str(client)
        write_site_model(model_folder, *model, inputs, metadata, guarantee)
        if is_shared:
            break
    notice = f"the model after round {model_round} is in {folder}"
    print(escape_control_characters(notice), flush=True)


def _compute_personal_models(
    node: Node, store: NodeStore, request: TrainRequest
) -> list[tuple[Tensor, LocalParts]]:
    """Return each requested client's federated parameters, [P], and its client-only parts."""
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
