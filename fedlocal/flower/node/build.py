"""Build a node from a run's overrides, and keep it for the following messages."""

from collections.abc import Sequence
from copy import deepcopy
from dataclasses import replace
from functools import lru_cache, partial
from pathlib import Path
from typing import NamedTuple

from omegaconf import DictConfig, open_dict

from fedlocal.builders.data import build_dataset_conversion_flags
from fedlocal.builders.definition import build_scoring
from fedlocal.builders.job import Job
from fedlocal.builders.run import build
from fedlocal.data.clients.clients import Clients
from fedlocal.data.clients.loaders import LoaderClients
from fedlocal.data.dataset import Dataset
from fedlocal.data.lazy.examples import is_data_loading_error
from fedlocal.data.loaders.nodes.node_dataset import LOADING_ERROR_NOTE, OwnTableError, SetupError
from fedlocal.data.loaders.nodes.site_function import TABLE_REQUIRED_MESSAGE, parse_function_path
from fedlocal.data.pixels import IMAGENET
from fedlocal.data.tables.machines.agreement import add_schema_to_summary, build_data_format_json
from fedlocal.data.tables.preparation import COLUMNS_FILE
from fedlocal.flower.engine.runtime import has_secure_aggregation
from fedlocal.flower.limits.required_settings import (
    NOISE_SETTING,
    check_batch_sizes,
    check_class_weight_imbalance,
    check_config_meets_site_rules,
    check_min_rows_per_metric,
    check_no_targets_ignored,
    check_pinned_preprocessing,
    check_setting_value_allowed,
)
from fedlocal.flower.limits.settings import NO_LIMITS, Limits
from fedlocal.flower.node.data import SiteSplit, build_job_with_stored_split, locate_split_file
from fedlocal.flower.node.held_states import get_worker_memory
from fedlocal.flower.node.method_node import MethodNode
from fedlocal.flower.node.node import Node
from fedlocal.flower.node.private_site import (
    check_run_supports_dp_accounting,
    enable_site_dp_sgd,
    get_site_dp_mechanism,
    read_private_table,
)
from fedlocal.flower.node.request import NodeRequest
from fedlocal.flower.protocol.handshake import is_new_site
from fedlocal.flower.protocol.records import decode_run_spec, list_partition_clients
from fedlocal.flower.protocol.refusals import (
    CANNOT_BUILD,
    CANNOT_READ,
    Refused,
    log_and_redact_error,
)
from fedlocal.flower.protocol.run_comparison import digest_run_setup
from fedlocal.flower.protocol.site_scoring import encode_inferred_scoring
from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.objective.checks.batch_checks import list_running_statistic_names
from fedlocal.rounds.privacy.example import SiteAccount
from fedlocal.rounds.privacy.randomness import has_secret_key
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.checkpoints.fingerprint import digest_array_contents
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError
from fedlocal.utils.checks import list_causes
from fedlocal.utils.text import escape_control_characters
from fedlocal.vectors.rng import draw_secret_key


class BuiltNode(NamedTuple):
    """A node that was built for a run, with the facts needed to handle the run's messages.

    Attributes:
        node: The object that trains and evaluates this machine's clients.
        digest: Digest of the run, which is compared with the server's.
        deterministic: The run's `deterministic` setting, which selects the cuDNN mode.
        accepted: The deviations that the run accepts.
        split: The site's train/test split; None if it holds out no local rows.
    """

    node: Node | MethodNode
    digest: str
    deterministic: bool | None
    accepted: Sequence[str]
    split: SiteSplit | None


def get_or_build_node(request: NodeRequest, limits: Limits = NO_LIMITS) -> BuiltNode:
    """Build the model, data and clients with which this node serves a run, or reuse cached ones.

    The run's settings come from the server's `request`. At a site with local data, a handshake
    always reloads the data, and prints the summary of a table.

    Raises:
        Refused: The run cannot be built here, or breaks the site's privacy `limits`.
    """
    columns = limits.preparation or request.columns
    if reads_data := request.kind == "query" and request.data:
        # A run starts from the current data, not from data that an earlier run has cached.
        clear_node_caches()
    try:
        overrides = decode_run_spec(request.content).overrides
        split_file = locate_split_file(request) if request.data else None
        if split_file and reads_data and is_new_site(request.content, request.partition):
            split_file.unlink(missing_ok=True)
        site = request.data, request.classes, columns, limits, split_file
        built = _build_cached_node(overrides, request.partition, request.num_partitions, *site)
    except Refused:
        raise
    except Exception as error:
        if request.data:
            reason = _redact_build_error(error, request, columns)
        elif isinstance(error, KeyError | ValueError | ConfigError):
            reason = f"{CANNOT_BUILD}{error}"
        else:
            raise
        raise Refused(reason) from error
    if reads_data:
        job, _, _ = _build_cached_job(overrides, request.partition, *site)
        if overview := job.overview:
            for line in overview.format_table():
                print(escape_control_characters(line), flush=True)
    return built


def clear_node_caches() -> None:
    """Clear the caches, so that the next message rebuilds its node."""
    for cached in (_build_cached_job, _build_cached_node, get_reseeded_node, get_worker_memory):
        cached.cache_clear()


@lru_cache(maxsize=4)
def _build_cached_job(
    overrides: str,
    partition: int,
    data: str,
    classes: str,
    columns: str,
    limits: Limits,
    split_file: Path | None,
) -> tuple[Job, Dataset | None, SiteSplit | None]:
    """Build and cache a run's job, after checking its settings against the site's limits.

    `NodeRequest` describes the paths. `split_file` stores the site's train/test split, and is None
    without local data.

    Returns:
        The job; the site's real table if it has a privacy budget (the job then holds only
        placeholder rows), else None; and the site's train/test split, if any.
    """
    composed = compose(overrides)
    cfg = composed.cfg
    if ("own" in cfg.dataset) != bool(data):
        raise SetupError(
            f"it was started with data={data!r}; dataset=on_nodes needs data= on every SuperNode,"
            " and any other dataset needs SuperNodes without data="
        )
    if is_function := bool(parse_function_path(data)[1]):
        # A loading function would silently ignore a table preprocessing file.
        if limits.preparation:
            raise Refused(TABLE_REQUIRED_MESSAGE)
        if cfg.dataset.get("columns") or cfg.dataset.get("preparation"):
            raise Refused(
                "its data come from a function, which applies neither dataset.columns nor"
                " dataset.preparation; give dataset.input_shape and dataset.num_classes instead"
            )
    check_config_meets_site_rules(composed, limits)
    if limits.preparation:
        check_pinned_preprocessing(cfg.dataset, limits)
    if limits.least_rows and cfg.get("loss") and not limits.epsilon:
        check_class_weight_imbalance(cfg.loss, limits.least_rows)
    if limits.epsilon:
        table = read_private_table(data, limits)
        return _build_job_on_dummy_rows(cfg, partition, table, limits), table, None
    if split_file is None:
        return build(cfg), None, None
    files = {"own": data, "own_classes": classes or None, "columns": columns or None}
    options = {"own_options": build_dataset_conversion_flags(cfg)} if is_function else {}
    build_job = partial(_build_site_job, cfg, own_client=partition, **files, **options)
    job, split = build_job_with_stored_split(build_job, partition, split_file, limits.least_rows)
    return job, None, split


def _build_job_on_dummy_rows(
    cfg: DictConfig, partition: int, table: Dataset, limits: Limits
) -> Job:
    """Build the job of a site with a privacy budget on dummy rows instead of its real `table`.

    The dummy rows of the site's client, `partition`, copy only the table's shape and number of
    classes, so that no check or error can depend on private values.

    Raises:
        Declined: The privacy budget in `limits` cannot account for the run.
    """
    rows, *shape = table.x_train.shape
    sizes = [rows if client == partition else 1 for client in range(cfg.dataset.num_clients)]
    job = _build_site_job(
        cfg, own=None, sizes=sizes, input_shape=shape, num_classes=table.num_classes
    )
    check_run_supports_dp_accounting(job.simulation, table, limits)
    return replace(job, preparation=table.preparation, overview=table.overview)


def _build_site_job(cfg: DictConfig, **dataset: object) -> Job:
    """Build a run's job at a site, with `dataset` overriding the entries of `cfg.dataset`.

    `cfg` is modified in place. Features that only the server needs are turned off: the global test
    set, early stopping and the best checkpoint.
    """
    with open_dict(cfg.dataset):
        cfg.dataset.update(dataset | {"test": None})
    with open_dict(cfg.goal):
        cfg.goal.update(metric=None, target=None, patience=None)
        cfg.checkpoint.best = None
    if cfg.get("metrics") and not cfg.evaluate.clients:
        # The test set is the server's. Only a node that tests its client needs the metrics.
        cfg_without_metrics = deepcopy(cfg)
        cfg_without_metrics.metrics = {}
        if (job := build(cfg_without_metrics)).simulation.client_test is None:
            return job
    # A build states the defaults that it has resolved, and a site may build twice.
    return build(deepcopy(cfg))


@lru_cache(maxsize=64)
def _build_cached_node(
    overrides: str,
    partition: int,
    num_partitions: int,
    data: str,
    classes: str,
    columns: str,
    limits: Limits,
    split_file: Path | None,
) -> BuiltNode:
    """Build and cache the object that trains this node's clients, checking the site's limits."""
    # Nodes in one process share the dataset, except data of their own.
    owner = partition if data else 0
    job, table, split = _build_cached_job(
        overrides, owner, data, classes, columns, limits, split_file
    )
    sim = job.simulation
    if data:
        _check_server_assumptions(sim, partition)
    clients = list_partition_clients(len(sim.clients), partition, num_partitions)
    check_batch_sizes(sim, clients, limits)
    if isinstance(sim, MethodSimulation):
        node = MethodNode(sim, clients)
    else:
        node = Node(sim, clients, is_masked=has_secure_aggregation(job))
    node = replace(node, preprocessing=job.preparation, image_format=job.images)
    if data:
        tests = () if sim.client_test is None else (sim.client_test.x, sim.client_test.y)
        rows = (sim.clients.x, sim.clients.y) if table is None else (table.x_train, table.y_train)
        digest = digest_array_contents(*rows, *tests)
        node = replace(
            node, outline=_build_data_summary_json(job, partition, data), data_digest=digest
        )
    if isinstance(node, Node) and isinstance(sim.account, SiteAccount):
        node = enable_site_dp_sgd(node, partition, table, limits)
    dp_gradients = get_site_dp_mechanism(node)
    check_setting_value_allowed(
        NOISE_SETTING, 0 if dp_gradients is None else dp_gradients.noise, limits
    )
    # A node that cannot keep its split sends no score, and its handshake stops the run.
    if limits.least_rows and not (split and split.has_failed):
        check_min_rows_per_metric(sim, clients, limits.least_rows)
    if limits.least_rows and not limits.epsilon:
        check_no_targets_ignored(sim, build_scoring(compose(overrides).cfg), limits.least_rows)
    if isinstance(node, Node):
        # Deriving the message formats needs memory for several models; a handshake holds none.
        _ = node.sim.messages
    return BuiltNode(node, digest_run_setup(sim), job.deterministic, job.accepted, split)


def _build_data_summary_json(job: Job, client: int, data_path: str) -> str:
    """Build the JSON summary of a site's data that the server receives in the handshake.

    It holds what the run's settings do not determine, such as columns, classes, scaling and the
    number of test rows. `client` is the site's client id, and `data_path` is the path of its data.
    """
    clients = job.simulation.clients
    tests = job.simulation.client_test
    is_random_share = clients.ties is None and clients.sizes.sum() < len(clients.x)
    num_test_rows = None if tests is None or is_random_share else len(tests.rows[client])
    reading = job.images and job.images.reading
    has_images = Path(data_path).expanduser().is_dir() or bool(
        reading and reading.scaling == IMAGENET
    )
    scoring = encode_inferred_scoring(job.simulation)
    facts = build_data_format_json(
        job.preparation, num_test_rows, has_images=has_images, scoring=scoring
    )
    return add_schema_to_summary(facts, job.schema)


@lru_cache(maxsize=64)
def get_reseeded_node(node: Node, run: str, seed: int | None) -> Node:
    """Return a cached copy of the node that draws the batches and DP noise of one attempt.

    `run` is the run's token, and the server sends a `seed` when a private run restarts. A node
    outlives both, so each attempt gets a secret key of its own.
    """
    key = draw_secret_key() if has_secret_key(node.sim) else node.sim.privacy_key
    sim = replace(node.sim, privacy_key=key, restart_seed=seed)
    return replace(node, sim=sim.with_runner_of(node.sim))


def _redact_build_error(error: Exception, request: NodeRequest, preprocessing_path: str) -> str:
    """Return a reason for a failed build that is safe to send to the server.

    Error text that could quote the site's data is only printed locally. To tell, the run may be
    built again without the data: an error that recurs is returned in full.
    """
    causes = [one for one in list_causes(error) if isinstance(one, Exception)]
    cause = next((one for one in causes if isinstance(one, OwnTableError | SetupError)), None)
    if isinstance(cause, SetupError):
        return f"{CANNOT_BUILD}{error}"
    if not (data := parse_function_path(request.data)[0]).exists():
        return f"{CANNOT_READ}no local data at {data}"
    neighbor = data.parent / COLUMNS_FILE
    default_columns_file = str(neighbor) if neighbor.is_file() else None
    try:
        cfg = compose(decode_run_spec(request.content).overrides).cfg
        if cause is not None and not cfg.runtime.get("secure_aggregation"):
            print(escape_control_characters(str(cause)), flush=True)
            location = f"{data}{cause.location}"
            return (
                f"{CANNOT_READ}{location} cannot be used; this machine's own log gives the reason"
            )
        _build_site_job(cfg, own=None, columns=preprocessing_path or default_columns_file)
    except Exception as error_without_data:
        # An error that also occurs without the data says nothing about them.
        if str(error_without_data) == str(error):
            return f"{CANNOT_BUILD}{error}"
    for one in causes:
        if is_data_loading_error(one) or LOADING_ERROR_NOTE in getattr(one, "__notes__", ()):
            return CANNOT_READ + log_and_redact_error(one)
    return CANNOT_BUILD + log_and_redact_error(error)


def _check_server_assumptions(sim: AnySimulation, client: int) -> None:
    """Raise Refused if the site's data contradict what the server assumes without seeing them.

    The server assumes which model buffers change in training, and how many steps an epoch has.
    """
    if isinstance(sim, Simulation):
        updated_buffers = sim.objective.layout.buffers.names
        assumed_buffers = list_running_statistic_names(sim.objective.model)
        if sim.origin.is_structured and {*updated_buffers} != {*assumed_buffers}:
            raise Refused(
                "with dataset.structured=true, training must change the running statistics of all"
                " BatchNorm layers and no other buffer; give model.buffers=frozen, or use a"
                " fedlocal.Method"
            )
        period = sim.strategy.period
        batch_size = sim.batch_size
    else:
        period = sim.period
        batch_size = sim.data.batch_size
    if isinstance(clients := sim.clients, LoaderClients):
        plain_clients = Clients(clients.x, clients.y, clients.chunks, clients.counts)
        actual_steps = period.steps(period.init(), 0, clients.epochs(batch_size))
        planned_steps = period.steps(period.init(), 0, plain_clients.epochs(batch_size))
        if actual_steps[client] != planned_steps[client]:
            raise Refused(
                "drop_last or the sampler of its DataLoader changes the length of an epoch, which"
                " the server computes from the row count; give H in place of epochs"
            )
