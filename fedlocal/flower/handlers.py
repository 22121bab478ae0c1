"""Compute a node's replies, in the short-lived ClientApp process or in the node's worker."""

from copy import deepcopy
from dataclasses import replace
from functools import lru_cache
from pathlib import Path

from flwr.app import RecordDict
from omegaconf import open_dict
from torch import Tensor

from fedlocal.config.build import Job, build
from fedlocal.config.compose import compose
from fedlocal.config.errors import ConfigError
from fedlocal.data.loaders.nodes.on_nodes import OwnTableError
from fedlocal.data.tables.machines.agreement import outline
from fedlocal.flower.handshake import read_token, write_greeting
from fedlocal.flower.node import LostError, Node, NodeState, StaleError, clients_of
from fedlocal.flower.node_data import DATA, data_version, expected_data
from fedlocal.flower.node_file import load_records, save_records
from fedlocal.flower.node_models import CLOSING, keep_models
from fedlocal.flower.node_request import NodeRequest, OwnSite
from fedlocal.flower.records import (
    TrainRequest,
    read_restart_seed,
    read_run_spec,
    read_state,
    read_train_request,
    write_answer,
    write_score,
    write_state,
)
from fedlocal.flower.refusals import (
    BROKEN,
    DIFFERENT,
    LOST,
    OTHER_DATA,
    STALE,
    with_sender,
    write_refusal,
)
from fedlocal.flower.transport import Machine
from fedlocal.rounds.checkpoints.fingerprint import examples_digest, shared_digest
from fedlocal.rounds.messages.packing import Header
from fedlocal.rounds.messages.payload import pack_model, pack_upload
from fedlocal.rounds.reset_buffers import all_with_buffers, are_reset, without_buffers
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.determinism import cudnn_mode
from fedlocal.utils.device import describe_device
from fedlocal.utils.escaping import visible
from fedlocal.utils.reading import FileRefused
from fedlocal.vectors.trees import leaves, take


def answer(node_request: NodeRequest, site: OwnSite) -> tuple[RecordDict, RecordDict]:
    """Return the content of the reply, and the records to keep."""
    site = site._replace(name=site.name or str(node_request.partition))
    if node_request.kind == "query" and node_request.data:
        # A run begins with the data as they are, whatever an earlier one has read.
        _job.cache_clear()
        _node.cache_clear()
        _restarted.cache_clear()
    try:
        overrides = read_run_spec(node_request.content).overrides
        node, digest, deterministic = _node(
            overrides,
            node_request.partition,
            node_request.num_partitions,
            node_request.data,
            node_request.classes,
            node_request.columns,
        )
    except (KeyError, ValueError, ConfigError) as error:
        reason = _for_the_server(error, node_request.data)
        refusal = write_refusal(DIFFERENT, f"this machine cannot build the run: {reason}")
        return with_sender(refusal, site.name), node_request.kept
    if node_request.kind == "query" and node_request.data:
        files = node_request.data, node_request.classes, node_request.columns
        overview = _job(overrides, node_request.partition, *files).overview
        for line in () if overview is None else overview.lines():
            print(visible(line), flush=True)
    with cudnn_mode(deterministic):
        return answer_as(node, digest, node_request, site)


def _for_the_server(error: Exception, data: str) -> str:
    """Return why a run cannot be built, without text that may quote the node's private data."""
    cause: BaseException | None = error
    while cause is not None and not isinstance(cause, OwnTableError):
        cause = cause.__cause__
    if cause is None:
        return str(error)
    print(visible(str(cause)), flush=True)
    return f"{data}{cause.where} cannot be used; this machine's own log gives the reason"


def answer_as(
    node: Node, digest: str, node_request: NodeRequest, site: OwnSite
) -> tuple[RecordDict, RecordDict]:
    """Return the reply of a given node; see `answer`."""
    kept = RecordDict(dict(node_request.kept))
    try:
        reply = _mismatch(digest, read_run_spec(node_request.content).digest)
        if reply is None:
            reply = _reply(node, node_request._replace(kept=kept), site)
    except StaleError as error:
        reply = write_refusal(STALE, str(error))
    except (LostError, FileRefused) as error:
        reply = write_refusal(LOST, str(error))
    except (KeyError, ValueError) as error:
        reply = write_refusal(BROKEN, f"the message cannot be read: {error}")
    return with_sender(reply, site.name) if node_request.kind == "query" else reply, kept


def _reply(node: Node, node_request: NodeRequest, site: OwnSite) -> RecordDict:
    """Do what a message asks for; `node_request.kept` is updated in place."""
    content, kept = node_request.content, node_request.kept
    rows, version = _own_data(node, node_request)
    if node_request.kind == "query":
        machine = Machine(
            0, node_request.partition, node_request.num_partitions, rows, node.outline
        )
        device = describe_device(node.sim.start.device)
        return write_greeting(machine, device, version, keeps_models=bool(site.folder))
    is_closing = CLOSING in content
    if rows and not is_closing and content.config_records[DATA] != expected_data(rows, version):
        return write_refusal(OTHER_DATA, f"its data have changed, and now have {rows} rows")
    request = read_train_request(content)
    if (seed := read_restart_seed(content)) is not None:
        node = _restarted(node, seed)
    file = Path(node_request.state) / f"{request.run}.npz" if node_request.state else None
    state = _stored_state(node, load_records(file) if file else kept, request.run)
    delivery = request.delivery
    if is_closing and site.folder:
        keep_models(node, state, request, content, site.name, Path(site.folder))
        return write_answer([b"\1"] * len(delivery.plan.members))
    if delivery.plan.scores:
        return write_answer([write_score(score) for score in node.scores(state, delivery)])
    if node_request.kind == "evaluate":
        return _vectors(node, request, node.models(state, delivery))
    if delivery.plan.gradients_only:
        return _vectors(node, request, node.gradients(state, delivery))
    reply, after = _trained(node, state, request)
    records = write_state(request.run, after)
    if file is None:
        kept.update(records)
    else:
        save_records(records, file)
    return reply


def _own_data(node: Node, node_request: NodeRequest) -> tuple[int, int]:
    """Return the number of rows and the version of the node's local data; zeros without any."""
    if not node.data_digest:
        return 0, 0
    run, rows = read_token(node_request.content), _held(node.sim, node_request.partition)
    return rows, data_version(run, node.data_digest, rows, node_request.state, node_request.kept)


@lru_cache(maxsize=4)
def _job(overrides: str, partition: int, data: str, classes: str, columns: str) -> Job:
    cfg = compose(overrides).cfg
    held_here = "own" in cfg.dataset
    if held_here != bool(data):
        raise ValueError(
            f"it was started with data={data!r}; dataset=on_nodes needs data= on every SuperNode,"
            " and any other dataset needs SuperNodes without data="
        )
    if held_here:
        with open_dict(cfg.dataset):
            cfg.dataset.update(
                own=data,
                own_client=partition,
                own_classes=classes or None,
                columns=columns or None,
                test=None,
            )
        with open_dict(cfg.goal):
            # A server-side warning, for example about its test set.
            cfg.goal.update(target=None, patience=None)
            cfg.checkpoint.best = None
        if cfg.get("metrics") and not cfg.evaluate.clients:
            # The test set is the server's. Only a node that tests its client needs the metrics.
            plain = deepcopy(cfg)
            plain.metrics = {}
            if (job := build(plain)).simulation.client_test is None:
                return job
    return build(cfg)


@lru_cache(maxsize=64)
def _node(
    overrides: str, partition: int, num_partitions: int, data: str, classes: str, columns: str
) -> tuple[Node, str, bool | None]:
    # Nodes in one process share the dataset, except data of their own.
    job = _job(overrides, partition if data else 0, data, classes, columns)
    sim = job.simulation
    clients = clients_of(len(sim.clients), partition, num_partitions)
    held_out = sim.client_test if data and sim.clients.ties is not None else None
    tested = None if held_out is None else len(held_out.rows[partition])
    node = Node(sim, clients, preparation=job.preparation)
    if data:
        tests = () if sim.client_test is None else (sim.client_test.x, sim.client_test.y)
        digest = examples_digest(sim.clients.x, sim.clients.y, *tests)
        node = replace(node, outline=outline(job.preparation, tested), data_digest=digest)
    return node, shared_digest(sim), job.deterministic


@lru_cache(maxsize=64)
def _restarted(node: Node, seed: int) -> Node:
    """Return the node with the mini-batches and the noise of a restarted private run."""
    return replace(node, sim=replace(node.sim, restart_seed=seed).with_runner_of(node.sim))


def _mismatch(own: str, other: str) -> RecordDict | None:
    if own == other:
        return None
    return write_refusal(
        DIFFERENT,
        f"this machine's run has the digest {own[:12]}, the server's {other[:12]}; both need the"
        " same fedlocal, the same overrides, the same torch and the same data",
    )


def _held(sim: Simulation, client: int) -> int:
    """Count the examples of a client, including its held-out examples."""
    held_out = 0 if sim.client_test is None else len(sim.client_test.rows[client])
    return len(sim.clients.examples(client)) + held_out


def _stored_state(node: Node, records: RecordDict, run: str) -> NodeState:
    """Read a node's state; version 0.4 also stored optimizer buffers that every round resets."""
    like, sim = node.init(), node.sim
    stored = len(records.array_records.get("kept", ()))
    if stored <= len([*leaves((like.states, like.anchor))]) or not are_reset(sim.strategy):
        return read_state(records, run, like)
    states = all_with_buffers(like.states, sim.strategy, sim.start.cpu(), like.rounds.size)
    state = read_state(records, run, like._replace(states=states))
    return state._replace(states=without_buffers(state.states))


def _trained(
    node: Node, state: NodeState, train_request: TrainRequest
) -> tuple[RecordDict, NodeState]:
    after, uploads = node.train(state, train_request.delivery)
    plan, dtype = train_request.delivery.plan, node.sim.start.dtype
    payloads = []
    for row, (client, steps) in enumerate(zip(plan.members, plan.steps, strict=True)):
        examples = sum(len(chunk) for chunk in node.sim.clients.chunks[client])
        header = Header(int(client), plan.round_index, examples, int(steps))
        payloads.append(pack_upload(node.sim.messages.upload, take(uploads, row), header, dtype))
    return write_answer(payloads), after


def _vectors(node: Node, train_request: TrainRequest, vectors: Tensor) -> RecordDict:
    plan = train_request.delivery.plan
    return write_answer(
        [
            pack_model(node.sim.messages.model, vector, int(client), plan.round_index)
            for client, vector in zip(plan.members, vectors, strict=True)
        ]
    )
