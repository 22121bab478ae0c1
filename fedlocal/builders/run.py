"""Build a run from its composed configuration, through the dataclasses of `api/definition.py`.

User errors are found here, before any file is written: a ValueError or OSError of a component
becomes a one-line `ConfigError`.
"""

import gc
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from hydra.errors import InstantiationException
from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException

from fedlocal.api.definition import Observation, Problem
from fedlocal.api.preparation import prepare_simulation
from fedlocal.builders import data, privacy_leaks
from fedlocal.builders.clients import build_client_test_sets, build_clients, is_validation_only
from fedlocal.builders.components import (
    build_configured_strategy,
    build_loss,
    build_user_method,
    check_method_takes_lr_and_period,
)
from fedlocal.builders.data_function import DataFunction
from fedlocal.builders.definition import (
    add_errors_in_file_units,
    build_algorithm,
    build_environment,
    build_scoring,
    fill_evaluation_defaults,
)
from fedlocal.builders.evaluation_interval import fill_evaluation_interval
from fedlocal.builders.image_format import infer_image_format
from fedlocal.builders.initial_weights import check_scored_examples
from fedlocal.builders.job import Engine, Job
from fedlocal.builders.links import name_own_links
from fedlocal.builders.model import (
    build_configured_model,
    has_client_id_parameter,
    import_custom_forward,
    read_model_options,
)
from fedlocal.builders.partition import (
    bin_targets,
    build_partition,
    check_redundancy,
    choose_partition,
    get_partition_labels,
    pop_stored_partition,
    warn_of_label_mismatch,
)
from fedlocal.builders.preprocessing import (
    adopt_preprocessing,
    check_data_fits_weights,
    check_model_fits_weights,
)
from fedlocal.builders.run_length import (
    check_horizons_fit_clock,
    list_horizons_in_rounds,
    set_rounds,
)
from fedlocal.data.dataset import Dataset, UnknownGroups
from fedlocal.data.held_out import Site
from fedlocal.data.loaders.nodes.node_dataset import get_schema
from fedlocal.data.metadata import Term
from fedlocal.data.tables.source import (
    RawTableDataset,
    build_column_metadata_template,
    build_overview,
)
from fedlocal.methods.protocol import RunProtocol
from fedlocal.migrations import read_stored
from fedlocal.migrations.rules import describe_remedies
from fedlocal.migrations.weights import read_job_weights
from fedlocal.rounds.evaluations.state_scores import check_needed_metrics_measurable
from fedlocal.rounds.interfaces import Runtime
from fedlocal.rounds.messages.payload import check_flower_supports_strategy
from fedlocal.rounds.privacy.budget import BudgetExceeded
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.callbacks import check_callbacks
from fedlocal.runs.callbacks.progress_checks import StaleTraceCheck
from fedlocal.runs.record.record import load_record
from fedlocal.runs.record.values import describe_model_layers
from fedlocal.runtime.changed_values import StaleTraceDetector
from fedlocal.runtime.distributed import Distributed
from fedlocal.settings.errors import (
    ConfigError,
    describe_user_code_error,
    format_error_line,
    list_frames_without_wrappers,
    prefix_error_with_config_group,
)
from fedlocal.settings.known_keys import has_custom_dataset_loader
from fedlocal.settings.named_clients import (
    has_client_count_reference,
    pop_data_derived_settings,
    temporary_default_client_count,
)
from fedlocal.settings.targets import (
    build_entries,
    build_metrics,
    instantiate_group,
)
from fedlocal.settings.type_checks import check_config_keys_and_types
from fedlocal.settings.unused_settings import check_top_level_keys
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import list_causes
from fedlocal.utils.deviations import accept
from fedlocal.utils.files.run_layout import ORIGIN
from fedlocal.utils.machine.device import use_cudnn_determinism

# Exceptions that indicate an invalid configuration rather than a bug.
USER_ERRORS = (ValueError, OSError, ImportError, OmegaConfBaseException, InstantiationException)
# Size of the training examples, in bytes, from which garbage collection pays off.
GC_THRESHOLD_BYTES = 32 << 20
# Settings with which a run is built in this process alone, and records nothing.
UNRECORDED = {
    "spill": None,
    "callbacks": {},
    "tracking": {"_target_": "fedlocal.tracking.NoTracker"},
    "runtime": {"_target_": "fedlocal.Loop"},
}


def build(cfg: DictConfig, preprocessing: str | None = None, folder: Path | None = None) -> Job:
    """Instantiate every config group, check their compatibility, and return the runnable job.

    Args:
        cfg: The configuration.
        preprocessing: The table preprocessing that a resumed run must reuse, as JSON, if any.
        folder: The run's folder, which gets a draft of public knowledge if its budget needs that.

    Raises:
        ConfigError: A group is invalid or does not fit the others.
    """
    with (
        _name_earlier_release(folder),
        _convert_to_config_errors(),
        use_cudnn_determinism(cfg.deterministic),
        accept(*cfg.get("accept", ())),
    ):
        job = _build_job(cfg, preprocessing, folder)
    if job.simulation.clients.x.nbytes >= GC_THRESHOLD_BYTES:
        # Exceptions that OmegaConf handles keep the frames of the functions that called it, and so
        # the dataset. A sweep would hold those of many jobs.
        gc.collect()
    return job


def _build_job(cfg: DictConfig, preprocessing: str | None, folder: Path | None) -> Job:
    """Do the work of `build`, and fill the settings that the data decide, such as K, into `cfg`."""
    # Check all that can be checked before the data are loaded.
    open_keys = pop_data_derived_settings(cfg)
    stored_partition = pop_stored_partition(cfg)
    data_function = DataFunction(cfg) if has_custom_dataset_loader(cfg.get("dataset")) else None
    awaits_client_count = (cfg.K is None or "K" in open_keys) and has_client_count_reference(cfg)
    _check_config_before_loading_data(cfg, awaits_client_count)
    scoring = build_scoring(cfg)
    # Its errors show at once, unless it refers to a setting that the data may decide.
    early_runtime = None if "${" in str(cfg.runtime) else instantiate_group("runtime", cfg.runtime)
    adoption = adopt_preprocessing(cfg)
    preprocessing = preprocessing or adoption.table

    # Load the data now if they decide K or the partition, because other groups may depend on K.
    load_data = partial(data.build_dataset, cfg, preprocessing, data_function)
    early_dataset = None
    split_advice = ""
    if cfg.K is None or open_keys:
        early_dataset, split_advice = data.load_data_and_fill_settings(cfg, open_keys, load_data)
    if awaits_client_count:
        check_config_keys_and_types(cfg)

    # Build the algorithm, and partition and preprocess the data.
    horizons = list_horizons_in_rounds(cfg)
    strategy, protocol = build_user_method(cfg) or (build_configured_strategy(cfg), RunProtocol())
    is_method = not isinstance(strategy, Strategy)
    runtime: Runtime | Engine = early_runtime or instantiate_group("runtime", cfg.runtime)
    engine = runtime if isinstance(runtime, Engine) else None
    if cfg.rounds == 0:
        _prepare_scoring_without_training(cfg, runtime)
    dataset = early_dataset or load_data()
    quantiles = bin_targets(cfg, dataset)
    labels = get_partition_labels(dataset) if quantiles is None else quantiles
    partition = choose_partition(build_partition(cfg, dataset, labels), stored_partition)
    algorithm = build_algorithm(cfg, strategy, protocol)
    if folder is not None and (weights := read_job_weights(folder, cfg, strategy, load_record)):
        algorithm = replace(algorithm, default_weights=weights)
    fill_evaluation_defaults(cfg, algorithm, partition, is_remote=dataset.here is not None)
    dataset = data.fit_table_preprocessing(cfg, dataset, partition)

    # Build the model, the clients and the evaluation sets.
    if cfg.model.initial_weights is not None:
        check_data_fits_weights(cfg, dataset, adoption.stated)
    loss = build_loss(cfg, dataset)
    has_model_per_client = is_method and has_client_id_parameter(cfg)
    model = build_configured_model(cfg, dataset, loss, 0 if has_model_per_client else None)
    if cfg.model.initial_weights is not None:
        images = infer_image_format(dataset, model)
        check_model_fits_weights(cfg, images, "images" in adoption.stated)
    network = describe_model_layers(model)
    callbacks = check_callbacks([*build_entries(cfg, "callbacks").values()])
    public, validation = data.split_public_inputs(cfg, dataset)
    clients = build_clients(dataset, partition)
    checkpoint = instantiate_group("checkpoint", cfg.checkpoint)
    client_test = build_client_test_sets(cfg, dataset, partition)
    if cfg.rounds == 0 and cfg.evaluate.clients and client_test is None:
        check_scored_examples(cfg)
    test_part = data.choose_test_fold_or_client(cfg)
    names = dataset.client_names
    if isinstance(test_part, Site) and names is not None and str(test_part.client) not in names:
        test_part = Site(names[int(test_part.client)])
    if dataset.here is None and getattr(dataset.client_ids, "nbytes", 0) >= GC_THRESHOLD_BYTES:
        # Free the client ids, which are unused from here on: `prepare` needs as much memory.
        dataset = replace(dataset, client_ids=None, client_names=None, test_client_ids=None)
        del early_dataset
        gc.collect()

    # A node's own test set is scored only as `client_test`, to which the site's rules apply.
    is_test_local = bool(dataset.here) and dataset.test_client_ids is not None
    hides_test = is_test_local or is_validation_only(cfg)
    build_model = partial(build_configured_model, cfg, dataset, loss)
    problem = Problem(
        model=build_model if has_model_per_client else model,
        clients=clients,
        loss=loss,
        test=None if hides_test else data.to_optional_pair(dataset.x_test, dataset.y_test),
        options=read_model_options(cfg),
        validation=validation,
        public=public if is_method else None,
        client_test=client_test,
        learnt=[
            *privacy_leaks.find_preprocessing_privacy_costs(cfg, dataset),
            *privacy_leaks.find_pretraining_privacy_costs(cfg),
        ],
        set_aside=privacy_leaks.find_splits_from_private_data(dataset, str(cfg.dataset._target_)),
        forward=import_custom_forward(cfg),
        origin=dataset.origin,
    )
    client_runtime = runtime.inner if isinstance(runtime, Engine) else runtime
    environment = build_environment(cfg, client_runtime, has_engine=engine is not None)
    observation = Observation(
        evaluate=instantiate_group("evaluate", cfg.evaluate),
        diagnostics=cfg.diagnostics,
        goal=instantiate_group("goal", cfg.goal),
        metrics=add_errors_in_file_units(build_metrics(cfg), dataset),
        checkpoint=checkpoint,
        scoring=scoring,
    )
    draft = build_column_metadata_template(dataset) if algorithm.privacy and dataset.learnt else ""
    with privacy_leaks.write_draft_on_refusal(draft, folder):
        sim = prepare_simulation(problem, algorithm, environment, observation)
    sim = fill_evaluation_interval(cfg, sim, problem)
    cfg.batch_order = sim.batch_order
    cfg.goal.metric = cfg.goal.metric or sim.goal.metric
    if algorithm.privacy and sim.max_steps and OmegaConf.is_interpolation(cfg, "rounds"):
        # A resume bounds the lost rounds of a private run by its stored number.
        set_rounds(cfg, sim.rounds)
    if isinstance(sim, Simulation):
        check_horizons_fit_clock(cfg, sim, horizons)
        if engine is not None:
            check_flower_supports_strategy(sim)
        # The training examples of other machines cannot be evaluated here.
        sim = sim if sim.clients.here is None else replace(sim, train=None)
        check_needed_metrics_measurable(sim, engine is not None)
        loss = sim.objective.loss if loss is None else loss
        if callbacks and not sim.origin.is_structured:
            callbacks.append(StaleTraceCheck(StaleTraceDetector(sim, model, loss)))
    task = sim.objective.task if isinstance(sim, Simulation) else sim.data.task
    warn_of_label_mismatch(dataset, task)

    has_digest = not (algorithm.privacy or dataset.here is not None or sim.origin.is_redrawn)
    trackers: Any = instantiate_group("tracking", cfg.tracking)
    table = dataset.unprepared
    return Job(
        simulation=sim,
        partition=partition,
        labels=labels,
        has_stored_partition=partition is stored_partition,
        num_bins=0 if quantiles is None else int(quantiles.max()) + 1,
        num_redundant_examples=int(clients.sizes.sum()) - round(float(clients.counts.sum())),
        trackers=trackers if isinstance(trackers, list) else [trackers],
        callbacks=callbacks,
        engine=engine and engine.fill_defaults(cfg, sim),
        checkpoint=checkpoint,
        preparation=dataset.preparation,
        public_template=draft,
        overview=build_overview(table, partition)
        if isinstance(table, RawTableDataset)
        else dataset.overview,
        test_part=test_part,
        terms=_list_regression_terms(cfg, dataset),
        compute_data_digest=data.build_dataset_hash_function(dataset) if has_digest else None,
        deterministic=cfg.deterministic,
        accepted=tuple(cfg.get("accept", ())),
        vocabulary=dataset.vocabulary,
        split_advice=split_advice,
        data_function=data_function,
        network=network,
        schema=get_schema(dataset),
        test_groups=dataset.test_groups,
        public_sets=privacy_leaks.list_public_sets(sim, algorithm.privacy, problem.set_aside),
        has_client_hold_out=client_test is None,
        own_links=name_own_links(cfg, strategy) if isinstance(strategy, Strategy) else {},
        images=infer_image_format(
            dataset, model, None if import_custom_forward(cfg) else cfg.dataset
        ),
    )


def _check_config_before_loading_data(cfg: DictConfig, awaits_client_count: bool) -> None:
    """Validate the config's keys and value types before the dataset is loaded.

    `awaits_client_count` says that settings refer to `${K}`, a number of clients that the dataset
    has yet to decide. Errors in groups other than `dataset` are then ignored, and the caller must
    check again after loading.
    """
    with temporary_default_client_count(cfg) if awaits_client_count else nullcontext():
        check_top_level_keys(cfg)
        try:
            check_redundancy(cfg.redundancy)
            check_method_takes_lr_and_period(cfg)
            check_config_keys_and_types(cfg)
        except ValueError as error:
            if not awaits_client_count or str(error).startswith("dataset"):
                raise


def _prepare_scoring_without_training(cfg: DictConfig, runtime: Runtime | Engine) -> None:
    """Check that a run supports `rounds=0`, and replace its evaluation interval of 0."""
    cfg.evaluate.every = 1
    if cfg.get("privacy") is not None:
        raise ValueError("rounds=0 scores a model without training; leave privacy out")
    is_at_sites = cfg.dataset.get("_target_") == "fedlocal.data.on_nodes"
    if is_at_sites or isinstance(runtime, Engine | Distributed):
        raise ValueError(
            "rounds=0 scores a model in one process; run `fedlocal rounds=0"
            " model.initial_weights=FILE` with the default runtime, where the data are"
        )


def _list_regression_terms(cfg: DictConfig, dataset: Dataset) -> Sequence[Term]:
    """Return the table column and scaling behind each coefficient of a binary logistic regression.

    The result is empty for other models, with a user's `forward`, and for data on other machines.
    """
    is_logistic = cfg.model.get("_target_") == "fedlocal.models.logistic"
    is_binary = dataset.num_classes == 2
    if not (is_logistic and is_binary) or dataset.here is not None or import_custom_forward(cfg):
        return ()
    return dataset.terms if dataset.preparation is None else dataset.preparation.terms


@contextmanager
def _name_earlier_release(folder: Path | None) -> Iterator[None]:
    """Add the remedies for a stored run to a refusal that asks for other settings."""
    try:
        yield
    except ConfigError as error:
        kinds = {type(cause) for cause in list_causes(error)} & {UnknownGroups, BudgetExceeded}
        if not kinds or folder is None or not (folder / ORIGIN).exists():
            raise
        version = read_stored("origin", folder / ORIGIN)["versions"]["fedlocal"]
        if remedies := describe_remedies(version, is_private=BudgetExceeded in kinds):
            raise ConfigError(f"{error}. These settings need a new run. {remedies}") from error
        raise


@contextmanager
def _convert_to_config_errors() -> Iterator[None]:
    """Re-raise errors from invalid settings or user code as a one-line `ConfigError`."""
    try:
        yield
    except Exception as error:
        # Hydra wraps the exceptions of the functions that it calls.
        wrapped = isinstance(error, InstantiationException)
        cause = error.__cause__ or error if wrapped else error
        if message := describe_user_code_error(cause):
            line = prefix_error_with_config_group(error, message) if wrapped else message
            raise ConfigError(line) from error
        # The TypeError of a call that does not fit a signature has no frame inside the function.
        is_mismatch = isinstance(cause, TypeError) and len(list_frames_without_wrappers(cause)) <= 1
        if not isinstance(cause, USER_ERRORS) and not (wrapped and is_mismatch):
            raise
        raise ConfigError(format_error_line(error)) from error
