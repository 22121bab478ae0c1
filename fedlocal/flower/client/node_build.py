"""Build a node from a run's overrides, and keep it for the following messages."""

from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from functools import lru_cache

from omegaconf import open_dict

from fedlocal.config.build import Job, build
from fedlocal.config.compose import compose
from fedlocal.config.errors import ConfigError
from fedlocal.data.loaders.nodes.on_nodes import OwnTableError
from fedlocal.data.tables.machines.agreement import outline
from fedlocal.flower.client.method_node import MethodNode
from fedlocal.flower.client.node_request import NodeRequest
from fedlocal.flower.node import Node, clients_of
from fedlocal.flower.records import read_run_spec
from fedlocal.flower.refusals import Refused, kept_at_site
from fedlocal.flower.runtime import is_masked
from fedlocal.methods.simulation import MethodSimulation
from fedlocal.runs.checkpoints.fingerprint import examples_digest
from fedlocal.runs.checkpoints.method_identity import digest_shared_run
from fedlocal.utils.escaping import visible


def node_of(request: NodeRequest) -> tuple[Node | MethodNode, str, bool | None]:
    """Return the node of a message's run, the run's digest, and its `deterministic`.

    Raises:
        Refused: The run cannot be built here.
    """
    files = request.data, request.classes, request.columns
    if reads_data := request.kind == "query" and request.data:
        # A run begins with the data as they are, whatever an earlier one has read.
        forget_nodes()
    try:
        overrides = read_run_spec(request.content).overrides
        built = _node(overrides, request.partition, request.num_partitions, *files)
    except Exception as error:
        if request.data and _asks_for_masks(request):
            reason = kept_at_site(error)
        elif isinstance(error, KeyError | ValueError | ConfigError):
            reason = _for_the_server(error, request.data)
        else:
            raise
        raise Refused(f"this machine cannot build the run: {reason}") from error
    if reads_data and (overview := _job(overrides, request.partition, *files).overview):
        for line in overview.lines():
            print(visible(line), flush=True)
    return built


def forget_nodes() -> None:
    """Make the next message build its node again."""
    for cached in (_job, _node, restarted):
        cached.cache_clear()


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
) -> tuple[Node | MethodNode, str, bool | None]:
    # Nodes in one process share the dataset, except data of their own.
    job = _job(overrides, partition if data else 0, data, classes, columns)
    sim = job.simulation
    clients = clients_of(len(sim.clients), partition, num_partitions)
    held_out = sim.client_test if data and sim.clients.ties is not None else None
    tested = None if held_out is None else len(held_out.rows[partition])
    if isinstance(sim, MethodSimulation):
        node = MethodNode(sim, clients, preparation=job.preparation)
    else:
        node = Node(sim, clients, preparation=job.preparation, is_masked=is_masked(job))
    if data:
        tests = () if sim.client_test is None else (sim.client_test.x, sim.client_test.y)
        digest = examples_digest(sim.clients.x, sim.clients.y, *tests)
        node = replace(node, outline=outline(job.preparation, tested), data_digest=digest)
    return node, digest_shared_run(sim), job.deterministic


@lru_cache(maxsize=64)
def restarted(node: Node, seed: int) -> Node:
    """Return the node with the mini-batches and the noise of a restarted private run."""
    return replace(node, sim=replace(node.sim, restart_seed=seed).with_runner_of(node.sim))


def _asks_for_masks(request: NodeRequest) -> bool:
    with suppress(KeyError, ValueError, ConfigError):
        runtime = compose(read_run_spec(request.content).overrides).cfg.runtime
        return bool(runtime.get("secure_aggregation"))
    return False


def _for_the_server(error: Exception, data: str) -> str:
    """Return why a run cannot be built, without text that may quote the node's private data."""
    cause: BaseException | None = error
    while cause is not None and not isinstance(cause, OwnTableError):
        cause = cause.__cause__
    if cause is None:
        return str(error)
    print(visible(str(cause)), flush=True)
    return f"{data}{cause.where} cannot be used; this machine's own log gives the reason"
