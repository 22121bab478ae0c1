"""Read the weights, the history and the models of an unfinished run from its last checkpoint.

`fedlocal.read_checkpoint` needs no data. `fedlocal.predict` needs the models of a run on a table or
on images.

A checkpoint holds the states of a method. Which model they stand for depends on the method, and for
some on the clients' examples, so the run is built again: on its training data if they are
unchanged, and else on placeholders.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import chdir, suppress
from copy import deepcopy
from dataclasses import asdict, replace
from functools import partial
from math import prod
from pathlib import Path
from typing import Any

import torch
from omegaconf import DictConfig, OmegaConf
from torch import Tensor, nn

from fedlocal.builders.data import build_dataset
from fedlocal.builders.initial_weights import StoredWeights, read_run_config
from fedlocal.builders.job import Job
from fedlocal.builders.model import (
    build_image_normalization_kwargs,
    build_model_factory,
    has_client_id_parameter,
    select_model_arguments,
)
from fedlocal.builders.partition import add_stored_partition
from fedlocal.builders.run import UNRECORDED, USER_ERRORS, build
from fedlocal.data.clients.batches import list_batch_sizes
from fedlocal.data.dataset import Dataset
from fedlocal.data.metadata import Vocabulary, read_vocabulary
from fedlocal.data.pixels import Pixels
from fedlocal.data.tables.preparation import Preparation, read_table_preprocessing
from fedlocal.methods.simulation import MethodSimulation
from fedlocal.migrations.checkpoints import Sizes, infer_model_sizes
from fedlocal.objective.criteria import BinaryCrossEntropy
from fedlocal.prediction.new_examples import get_input_shape_and_classes, read_preprocessing
from fedlocal.report.runs import read_hydra_yaml
from fedlocal.rounds.cohorts.client_table import ClientTable
from fedlocal.rounds.evaluations.evaluated_model import (
    can_client_models_differ,
    has_per_client_models,
)
from fedlocal.rounds.progress import expand_deduplicated_tensors
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.checkpoints.checkpoint import Checkpoint, has_checkpoint, load_checkpoint
from fedlocal.runs.record.description import digest_run_data, update_data_digest
from fedlocal.runs.trainers import create_trainer
from fedlocal.settings.errors import ConfigError
from fedlocal.settings.named_clients import CSV_TARGET
from fedlocal.settings.targets import build_callable
from fedlocal.settings.user_modules import preserve_sys_modules, working_directory_on_sys_path
from fedlocal.slots.capabilities import LearnsOnReceipt
from fedlocal.utils.checks import check_types
from fedlocal.utils.files.run_layout import (
    CHECKPOINT,
    CLIENT_NAMES,
    IMAGE_FORMAT,
    PREPARATION,
    VOCABULARY,
)
from fedlocal.utils.files.selection import MODEL_ROUND
from fedlocal.utils.run_warnings import get_logger, suppress_warnings
from fedlocal.utils.user_code import read_signature
from fedlocal.vectors.global_rng import use_global_seed
from fedlocal.vectors.trees import BufferSpec

log = get_logger(__name__)

# A model's constructor may refuse wrong sizes in any of these ways.
_BUILD_ERRORS = (*USER_ERRORS, LookupError, RuntimeError, TypeError)

# Fewest placeholders of a client.
_MIN_PLACEHOLDERS = 10
# Settings of where a run computes and records, which do not change its models.
_LOCAL_SETTINGS = {"device": "cpu", **UNRECORDED}


class CheckpointContents:
    """The history and the weights in a run's last checkpoint, from `read_checkpoint`.

    Attributes:
        history: A row of metrics for each round up to the checkpoint, as in `Result.history`.
    """

    def __init__(self, weights: StoredWeights, model: nn.Module | None) -> None:
        self.history: list[dict[str, Any]] = weights.history
        self._weights = weights
        self._model = model

    def state_dict(self) -> dict[str, Tensor]:
        """Return the weights of the global model by name, for `load_state_dict`.

        A checkpoint holds the shared parameters and the averaged buffers, in the run's dtype. The
        other entries, such as frozen and personal parameters, are those of the `model` that
        `read_checkpoint` got, and are missing without one.

        Raises:
            ValueError: The run has no global model, or the checkpoint needs a `model` that fits.
        """
        if self._model is not None:
            return self._model.state_dict() | self._weights.build_state_dict(self._model)
        model = _build_matching_model(self._weights) if self._weights.needs_model else None
        return self._weights.build_state_dict(model)


def read_checkpoint(folder: str | Path, model: nn.Module | None = None) -> CheckpointContents:
    """Read the last checkpoint of a run, without its training data and without changing a file.

    This also works if the run cannot be resumed, or if its components are not imported.

    Args:
        folder: The run folder of the command, or the folder of `simulate(resume=)`.
        model: The run's model, which is not changed. It completes the weights, and names them if
            the checkpoint does not.

    Raises:
        FileNotFoundError: The folder has no checkpoint.
        ValueError: The checkpoint is damaged.
    """
    check_types(model=(model, nn.Module))
    return CheckpointContents(StoredWeights.read(Path(folder).expanduser()), model)


@working_directory_on_sys_path()
@preserve_sys_modules()
@use_global_seed(0)
def _build_matching_model(weights: StoredWeights) -> nn.Module:
    """Build the model of a run's configuration with sizes that fit its unnamed weights."""
    if weights.config:
        cfg = DictConfig(weights.config)
        with suppress_warnings():
            for sizes in _propose_sizes(weights, cfg):
                model = None
                with suppress(*_BUILD_ERRORS):
                    model = build_untrained_model(cfg, *sizes)
                if model is not None and weights.count_surplus(model) == 0:
                    return model
    raise ValueError(
        f"the checkpoint of {weights.folder} does not hold the names and shapes of its weights;"
        " give the run's model, as in fedlocal.read_checkpoint(folder, model)"
    )


def _propose_sizes(weights: StoredWeights, cfg: DictConfig) -> Iterator[Sizes]:
    """Yield the sizes of a run's data by its preprocessing, by its dataset, and by its weights."""
    folder = weights.folder
    with suppress(*_BUILD_ERRORS):
        shape, classes = get_input_shape_and_classes(read_preprocessing(folder))
        yield shape, len(classes) if classes else 1, None
    with suppress(*_BUILD_ERRORS):
        cfg.dataset.validation_fraction = 0.0
        dataset = build_dataset(cfg)
        yield dataset.input_shape, dataset.num_outputs, dataset.num_tokens
    with suppress(*_BUILD_ERRORS):
        path = folder / VOCABULARY
        yield infer_model_sizes(
            folder,
            weights.config["dataset"],
            vocabulary=read_vocabulary(path) if path.exists() else Vocabulary(),
            takes_tokens="num_tokens" in read_signature(build_model_factory(cfg)).parameters,
            count_surplus=lambda sizes: weights.count_surplus(build_untrained_model(cfg, *sizes)),
        )


@preserve_sys_modules()
@use_global_seed(0)
def export_checkpoint_for_prediction(
    folder: Path, output_folder: Path, include_best: bool, uses_client: bool
) -> dict[str, Any]:
    """Write an unfinished run's models and preprocessing in the file layout of a finished run.

    `fedlocal.predict` uses this to read the last checkpoint as if the run had ended there.

    Without `include_best`, the best round so far is ignored. `uses_client` says whether the caller
    needs a personalized model.

    Returns:
        The entries of summary.json that prediction needs: `config` and, where they apply,
        `own_models` (the kind of personalized models) and the numbers of the saved rounds.

    Raises:
        FileNotFoundError: The run trained on neither tabular data nor images.
        ValueError: The run has no checkpoint, needs training data that are missing or have changed,
            or needs models that only remote sites hold.
    """
    cfg = DictConfig(read_run_config(folder) | _LOCAL_SETTINGS)
    if cfg.dataset.get("_target_") != CSV_TARGET:
        read_preprocessing(folder)
    if not has_checkpoint(folder / CHECKPOINT):
        raise ValueError(
            f"{folder} holds an unfinished run without a checkpoint; finish it with fedlocal"
            f" resume={folder}"
        )
    try:
        job, checkpoint = _rebuild_job_on_training_data(folder, cfg)
    except ConfigError as error:
        job = _rebuild_job_on_placeholders(folder, cfg)
        checkpoint = job and load_checkpoint(folder / CHECKPOINT, torch.device("cpu"))
        if not (job and checkpoint) or _needs_examples(job, cfg, checkpoint, uses_client):
            raise ValueError(
                f"{folder} is unfinished, and this model of its checkpoint needs its training"
                f" data: {error}"
            ) from error
    sim = job.simulation
    if isinstance(sim, Simulation) and "late_buffers" in checkpoint.superseded_rules:
        sim = _omit_late_buffers(sim)
    # In a deployment, each client's model stays at its site.
    client_state = checkpoint.progress.state.clients
    if isinstance(sim, MethodSimulation):
        # The state of clients in this process is a plain tuple.
        lacks_models = sim.keeps_models and type(client_state) is not tuple
    else:
        lacks_models = not isinstance(client_state, ClientTable) and has_per_client_models(sim)
    if lacks_models:
        raise ValueError(
            f"{folder} is unfinished, and its model is the mean of models that the sites hold;"
            " after `fedlocal-deploy stop`, predict with models/ at a site"
        )
    progress = checkpoint.progress if include_best else checkpoint.progress._replace(best=None)
    result = create_trainer(sim).build_result(expand_deduplicated_tensors(progress))
    result.save_files(output_folder)
    if job.preparation is not None:
        (output_folder / PREPARATION).write_text(
            job.preparation.to_json(), encoding="utf-8", newline=""
        )
    if (folder / IMAGE_FORMAT).exists():
        (output_folder / IMAGE_FORMAT).write_bytes((folder / IMAGE_FORMAT).read_bytes())
    rounds = len((result.best or result).history)
    description = "model" if result.best is None else "best model so far,"
    log.warning("%s is unfinished: this is its %s after round %d", folder, description, rounds)
    has_names = job.simulation.clients.names is not None or (folder / CLIENT_NAMES).exists()
    if result.own_models and cfg.dataset.get("client") and not has_names:
        log.warning(
            "the clients' names need the training data: client= is a position from 0, not a value"
            " of the column %s",
            cfg.dataset.client,
        )
    entries: dict[str, Any] = {"own_models": result.own_models} if result.own_models else {}
    if result.best is not None:
        summary = result.summary()
        entries |= {key: summary[key] for key in ("round", "best_round", MODEL_ROUND, "divergence")}
    return {"config": OmegaConf.to_container(cfg, resolve=True)} | entries


def _rebuild_job_on_training_data(folder: Path, cfg: DictConfig) -> tuple[Job, Checkpoint]:
    """Rebuild a run on its training data, and return (job, last checkpoint).

    A relative data path that does not exist is resolved from the run's original working directory.

    Raises:
        ConfigError: The data are missing, or are not those of the checkpoint.
    """
    is_table = cfg.dataset.get("_target_") == CSV_TARGET and (folder / PREPARATION).exists()
    preprocessing = read_table_preprocessing(folder / PREPARATION).to_json() if is_table else None
    hydra_record = read_hydra_yaml(folder, "hydra") or {}
    original_cwd = hydra_record.get("hydra", {}).get("runtime", {}).get("cwd", ".")
    path = str(cfg.dataset.get("path"))
    needs_original_cwd = not Path(path).expanduser().exists() and Path(original_cwd, path).exists()
    run_config = deepcopy(cfg)
    add_stored_partition(run_config, folder)
    with chdir(original_cwd if needs_original_cwd else "."):
        job = build(run_config, preprocessing)
    # The build has imported the classes that the checkpoint refers to.
    checkpoint = load_checkpoint(folder / CHECKPOINT, torch.device("cpu"))
    assert checkpoint is not None
    stored_digest = update_data_digest(checkpoint.identity, job.simulation).data
    if stored_digest not in ("", digest_run_data(job.simulation)):
        source = cfg.dataset.get("path") or cfg.dataset.get("repo") or "the dataset"
        raise ConfigError(f"{source} has changed, or is read differently now; restore it")
    return job, checkpoint


def _rebuild_job_on_placeholders(folder: Path, cfg: DictConfig) -> Job | None:
    """Rebuild a run on placeholders for its examples; None if it cannot be built on them."""
    if not any((folder / name).exists() for name in (PREPARATION, IMAGE_FORMAT)):
        return None
    preprocessing = read_preprocessing(folder)
    shape, classes = get_input_shape_and_classes(preprocessing)
    is_table = isinstance(preprocessing, Preparation)
    dataset = {
        "_target_": f"{__name__}.{create_placeholders.__name__}",
        "count": cfg.K * max(*list_batch_sizes(cfg.batch_size), _MIN_PLACEHOLDERS),
        "shape": shape,
        "classes": None if classes is None else len(classes),
        "scaling": None if is_table else asdict(preprocessing.scaling),
        "validation_fraction": 0.0,
    }
    config: Any = OmegaConf.to_container(cfg)
    monitoring = {
        "evaluate": {"_target_": "fedlocal.Evaluate", "clients": False},
        "goal": {"_target_": "fedlocal.Goal", "metric": None},
        "checkpoint": {"_target_": "fedlocal.Checkpointing", "every": 1},
    }
    partition = {"_target_": "partitions.iid", "_partial_": True, "seed": None}
    changes = {"dataset": dataset, "partition": partition, "metrics": {}, "attack": None}
    try:
        job = build(DictConfig(config | changes | monitoring))
    except ConfigError:
        return None
    return replace(job, preparation=preprocessing if is_table else None)


def _needs_examples(job: Job, cfg: DictConfig, checkpoint: Checkpoint, uses_client: bool) -> bool:
    """Return whether the requested model depends on the examples, as with local fine-tuning."""
    sim = job.simulation
    state = checkpoint.progress.state
    if isinstance(sim, MethodSimulation):
        # Until a client trains, its model is what `setup_client` makes of its examples.
        return uses_client and sim.keeps_models and any(one is None for one in state.clients)
    if not uses_client:
        # The mean omits the Byzantine clients, whose choice may depend on the clients' sizes.
        return bool(cfg.get("attack")) and can_client_models_differ(sim, state)
    companion = sim.strategy.companion
    is_tuned = companion is not None and bool(companion.tuning_steps)
    return sim.strategy.mixing.clients_choose or is_tuned or isinstance(companion, LearnsOnReceipt)


def _omit_late_buffers(sim: Simulation) -> Simulation:
    """Return the run with its late buffers as constants, for a checkpoint that lacks them."""
    layout = sim.objective.layout
    if not (late := sim.objective.writes.late_buffers):
        return sim
    names = tuple(name for name in layout.buffers.names if name not in late)
    spec = BufferSpec.from_names(names, sim.objective.model)
    initial = spec.flat(layout.buffers.named(sim.initial_parts.buffers), sim.start) if names else ()
    return replace(
        sim,
        objective=replace(sim.objective, layout=layout._replace(buffers=spec)),
        initial_parts=sim.initial_parts._replace(buffers=initial),
    )


def create_placeholders(
    count: int,
    shape: Sequence[int],
    classes: int | None,
    scaling: Mapping[str, Sequence[float]] | None,
) -> Dataset:
    """Return `count` examples of this shape, on which a run can be rebuilt without its data.

    `classes` is None for regression. `scaling` has the mean and std of images, and is None for a
    table.
    """
    values = torch.arange(count * prod(shape)).sin().reshape(count, *shape)
    y = values[:, :1] if classes is None else torch.arange(count) % classes
    if scaling is None:
        return Dataset("placeholders", values, y, None, None, classes)
    pixels = Pixels(tuple(scaling["mean"]), tuple(scaling["std"]))
    return Dataset(
        "placeholders", (255 * values.abs()).byte(), y, None, None, classes, pixels=pixels
    )


def build_untrained_model(
    cfg: DictConfig,
    shape: tuple[int, ...],
    outputs: int,
    num_tokens: int | None = None,
    client: int = 0,
    scaling: Pixels | None = None,
) -> nn.Module:
    """Build a run's model from an example's shape and the number of classes or targets.

    `num_tokens` is the size of a text's vocabulary, and `scaling` the normalization of images.
    `client` selects the architecture if the clients have different ones.
    """
    binary = cfg.get("loss") and isinstance(build_callable("loss", cfg.loss), BinaryCrossEntropy)
    sizes: list[Any] = [shape, 1 if binary and outputs == 2 else outputs]
    if num_tokens is not None and "num_tokens" not in cfg.model:
        sizes.append(num_tokens)
    model_kwargs = {"client_id": client} if has_client_id_parameter(cfg) else {}
    model_kwargs |= build_image_normalization_kwargs(cfg, scaling)
    # As in the run: the file lacks random tensors that are no part of the model's state_dict.
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(cfg.get("seed") or 0)
        make_model = partial(build_model_factory(cfg), **model_kwargs)
        return make_model(*select_model_arguments(make_model, sizes))
