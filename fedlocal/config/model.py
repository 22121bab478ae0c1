"""Build the model that the configuration group `model` describes."""

from collections.abc import Callable, Collection
from contextlib import suppress
from copy import deepcopy
from dataclasses import asdict, fields
from functools import partial
from pathlib import Path
from typing import Any

import torch
from omegaconf import DictConfig, OmegaConf, open_dict
from safetensors.torch import load_file
from torch import Tensor, nn

from fedlocal.config.errors import describe_user_code_error, instantiate_group
from fedlocal.config.initial_vocabulary import check_vocabulary
from fedlocal.config.initial_weights import (
    locate_weights,
    read_checkpoint_weights,
    report_mismatch,
)
from fedlocal.config.known_keys import SHARED_MODEL_KEYS
from fedlocal.config.target_lookup import locate_target
from fedlocal.config.type_checks import can_take_parameter
from fedlocal.data.clients import are_all_clients_remote
from fedlocal.data.dataset import Dataset
from fedlocal.data.lazy.collated import CollatedInputs
from fedlocal.data.loaders.text.vocabulary import read_word_vectors
from fedlocal.data.loaders.vision.scaling import get_image_normalization
from fedlocal.data.pixels import Pixels
from fedlocal.data.tables.machines.agreement import list_encoding_parameters
from fedlocal.data.tables.preparation import read_table_preprocessing
from fedlocal.models.causal import CausalLM, causal_lm
from fedlocal.models.image_input import ImageInput
from fedlocal.objective import Loss
from fedlocal.objective.criteria import BinaryCrossEntropy
from fedlocal.objective.network.memory_options import apply_memory_options
from fedlocal.objective.network.quantized import find_quantized_layers, register_quantized_load_hook
from fedlocal.objective.options import ModelOptions
from fedlocal.runs.checkpoints.checkpoint import has_checkpoint
from fedlocal.runs.results.adapter_only import check_not_adapter_only, mark_for_adapter_only_saving
from fedlocal.utils.deviations import refuse_deviation
from fedlocal.utils.model_size import guard_parameter_memory
from fedlocal.utils.reading import require_regular_file, wrap_parse_errors
from fedlocal.utils.run_layout import PREPARATION
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.signatures import read_signature

log = get_logger(__name__)

# Keys of the group model that configure the run and not the model.
MODEL_OPTIONS = tuple(field.name for field in fields(ModelOptions))
RUN_KEYS = (*MODEL_OPTIONS, "initial_weights")
# Models that convert images to the scaling of their pretrained weights.
_RESCALING_MODELS = ("fedlocal.models.torchvision", "fedlocal.models.timm")


def build_configured_model(
    cfg: DictConfig, dataset: Dataset, loss: Loss | None, client: int | None = None
) -> nn.Module:
    """Build the seeded model that `cfg.model` describes, and load its initial weights, if any.

    Args:
        cfg: The configuration of the run.
        dataset: Gives the input shape and the number of outputs.
        loss: The run's loss; with binary cross-entropy, a classifier gets a single logit.
        client: Passed to the constructor as `client_id`, for models that differ between clients.

    Raises:
        FileNotFoundError: The file of initial weights is missing.
        ValueError: The constructor fails, or the model does not fit the data or the weights.
    """
    make_model = build_model_factory(cfg)
    if client is not None:
        make_model = partial(make_model, client_id=client)
    make_model = partial(
        make_model, **build_image_normalization_kwargs(cfg, get_image_normalization(dataset))
    )
    # For two classes, binary cross-entropy needs a single logit.
    has_single_logit = isinstance(loss, BinaryCrossEntropy) and dataset.num_classes is not None
    arguments: list[Any] = [dataset.input_shape, 1 if has_single_logit else dataset.num_outputs]
    takes_tokens = "num_tokens" in read_signature(make_model).parameters
    takes_tokens = takes_tokens and (
        "num_tokens" not in cfg.model or dataset.num_tokens is not None
    )
    if takes_tokens or str(cfg.model._target_).startswith("fedlocal."):
        _check_input_kind(takes_tokens, dataset)
    _check_per_token_targets(str(cfg.model._target_), dataset)
    if takes_tokens and "num_tokens" not in cfg.model:
        arguments.append(dataset.num_tokens)
    num_outputs = arguments[1]
    arguments = select_model_arguments(make_model, arguments)
    if not arguments:
        _warn_of_default_output_count(cfg, make_model, num_outputs)
    try:
        read_signature(make_model).bind(*arguments)
    except TypeError as error:
        raise ValueError(
            f"model._target_={cfg.model._target_} is called with (input_shape, num_outputs), which"
            f" fails: {error}"
            f"{'; only a fedlocal.Method gives client_id' * has_client_id_parameter(cfg)}"
        ) from error
    if client is None and has_client_id_parameter(cfg):
        log.warning(
            "all clients get the model of %s's default client_id: only a fedlocal.Method has a"
            " model per client",
            cfg.model._target_,
        )
    with torch.random.fork_rng(devices=[]), guard_parameter_memory():
        torch.manual_seed(cfg.seed)
        try:
            model = make_model(*arguments)
        except Exception as error:
            if user_error := describe_user_code_error(error):
                raise ValueError(f"model._target_={cfg.model._target_}: {user_error}") from error
            raise
    if cfg.model._target_ in _RESCALING_MODELS and cfg.model.get("pretrained"):
        _warn_of_pretrained_input_mismatch(cfg, dataset, model)
    if cfg.model.initial_weights is not None:
        load_weights(model, locate_weights(cfg.model.initial_weights))
        if isinstance(model, CausalLM):
            model.has_stored_base = False
    elif str(cfg.model._target_).startswith("fedlocal.models."):
        _check_word_vectors(cfg, dataset)
    if isinstance(model, CausalLM) and "revision" in cfg.model.keys():
        # A resumed run loads the same base.
        cfg.model.revision = cfg.model.revision or model.commit
    options = {
        key: value for key, value in _select_generic_model_options(cfg).items() if key != "forward"
    }
    if options.pop("adapter_only", False):
        mark_for_adapter_only_saving(model)
    return apply_memory_options(model, cfg.model.frozen, **options)


def select_model_arguments(make_model: Callable[..., nn.Module], sizes: list[Any]) -> list[Any]:
    """Return a constructor's arguments: the data's `sizes`, or [] if it only works without them."""
    for arguments in (sizes, []):
        with suppress(TypeError):
            read_signature(make_model).bind(*arguments)
            return arguments
    return sizes


def _warn_of_default_output_count(
    cfg: DictConfig, make_model: Callable[..., nn.Module], num_outputs: int
) -> None:
    """Warn if a constructor that gets no sizes has another default for its number of outputs."""
    for name, parameter in read_signature(make_model).parameters.items():
        is_count = (
            name.endswith(("classes", "outputs", "labels")) and type(parameter.default) is int
        )
        if is_count and name not in cfg.model and parameter.default != num_outputs:
            log.warning(
                "%s keeps its default %s=%d; these data need +model.%s=%s",
                cfg.model._target_,
                name,
                parameter.default,
                name,
                num_outputs,
            )


def build_image_normalization_kwargs(
    cfg: DictConfig, normalization: Pixels | None
) -> dict[str, Any]:
    """Return the keyword argument that tells a torchvision or timm model how images are normalized.

    The result is {"scaling": ...} with the dataset's mean and std from `normalization`, or with
    None if they are unknown. It is {} for other models, and if the user has set `model.scaling`.
    """
    is_taken = cfg.model._target_ in _RESCALING_MODELS and "scaling" not in cfg.model
    return {"scaling": normalization and asdict(normalization)} if is_taken else {}


def import_custom_forward(cfg: DictConfig) -> Any:
    """Import the user's custom forward function, whose dotted path is `cfg.model.forward`.

    Returns None if the key is unset, or if it is an argument of the model's constructor.
    """
    path = _select_generic_model_options(cfg).get("forward") if "forward" in cfg.model else None
    return None if path is None else locate_target("model", path, "forward")


def _select_generic_model_options(cfg: DictConfig) -> dict[str, Any]:
    """Return the `model.*` settings, such as `forward`, that fedlocal offers for every model.

    fedlocal applies the returned settings itself, and does not pass them to the model's
    constructor.
    """
    group = cfg.model
    given = [key for key in SHARED_MODEL_KEYS if key in group.keys()]
    keys = {key for key in given if not can_take_parameter("model", group, key)}
    # Without adapters, only `model.frozen` says which parameters are frozen.
    if locate_target("model", group._target_) is causal_lm and group.get("lora") is None:
        keys |= {*given} & {"frozen_dtype"}
    return {key: group[key] for key in keys}


def has_client_id_parameter(cfg: DictConfig) -> bool:
    """Return whether the model's constructor takes a `client_id` that `cfg.model` does not set."""
    try:
        parameters = read_signature(locate_target("model", cfg.model._target_)).parameters
    except TypeError, ValueError:
        return False
    return "client_id" in parameters and "client_id" not in cfg.model


def _check_word_vectors(cfg: DictConfig, dataset: Dataset) -> None:
    """Refuse `model.word_vectors` of other words than the dataset's; warn if it is not set."""
    dataset_vectors = cfg.dataset.get("word_vectors")
    model_vectors = cfg.model.get("word_vectors")
    if dataset_vectors == model_vectors:
        return
    if model_vectors is None:
        log.warning(
            "dataset.word_vectors=%s only defines the vocabulary, and the embedding starts from"
            " random values; model=text_cnn model.word_vectors=%s loads the vectors",
            dataset_vectors,
            dataset_vectors,
        )
        return
    words = [*vocabulary.words] if (vocabulary := dataset.vocabulary) else []
    if words and read_word_vectors(model_vectors, len(words))[0] != words:
        refuse_deviation(
            "word_vectors",
            f"model.word_vectors={model_vectors} lists other words than the dataset's vocabulary,"
            f" so words get the vectors of other words; set dataset.word_vectors={model_vectors}",
        )


def _warn_of_pretrained_input_mismatch(cfg: DictConfig, dataset: Dataset, model: nn.Module) -> None:
    """Warn if the dataset's images may not suit a pretrained network.

    This is so if their normalization is unknown, or if `dataset.size` is below the network's input
    size, so that they must be upscaled.
    """
    conversion = vars(model)["image_input"]
    assert isinstance(conversion, ImageInput) and conversion.size and conversion.expected
    awaits_sites = are_all_clients_remote(dataset.here) and cfg.dataset.get("sizes") is None
    if conversion.given is None and not awaits_sites:
        log.warning(
            "the scaling of the images of %s is unknown, so %s gets them unchanged; its weights"
            " expect values from 0 to 1, minus the mean %s and divided by the std %s",
            dataset.name,
            cfg.model.name,
            conversion.expected.mean,
            conversion.expected.std,
        )
    loaded = cfg.dataset.get("size")
    side = conversion.size[0]
    if isinstance(loaded, int) and loaded < side:
        log.warning(
            "images are loaded at dataset.size=%d and enlarged to %d pixels for %s; if the files"
            " are larger, dataset.size=%d keeps their detail",
            loaded,
            side,
            cfg.model.name,
            side,
        )


def check_initial_weights(cfg: DictConfig, dataset: Dataset, stated: Collection[str]) -> None:
    """Refuse initial weights that were trained with other tokens, classes or preprocessing.

    A difference only warns if the user has chosen its kind, as `Adoption.stated` says.

    Raises:
        FileNotFoundError: The file `model.initial_weights` is missing.
        ValueError: The weights do not fit, are only a PEFT adapter, or have a damaged file.
    """
    weights = cfg.model.initial_weights
    preparation = dataset.preparation
    if weights is None:
        return
    weights = locate_weights(weights)
    check_not_adapter_only(weights)
    if not has_checkpoint(weights):
        require_regular_file(weights)
    check_vocabulary(weights, dataset, "tokens" in stated)
    stored = weights.parent / PREPARATION
    if preparation is None or not stored.exists():
        return
    saved, current = (
        [list_encoding_parameters(column) for column in one.columns]
        for one in (read_table_preprocessing(stored), preparation)
    )
    if saved != current:
        difference = (
            "another preprocessing, so the same row gives other inputs in this run;"
            f" dataset.preparation={stored} has the same scaling and encoding"
        )
        report_mismatch(weights, difference, "table" in stated)


def load_weights(model: nn.Module, path: Path) -> None:
    """Load a weights file into `model` in place, after checking the tensors' names and shapes.

    Args:
        model: Model of the same architecture as that of the file.
        path: A safetensors file, or a state_dict written by `torch.save`. It may be nested under
            a checkpoint's key "state_dict", and may have the "module." prefixes of `DataParallel`.
            Or the folder `checkpoint` of a run.

    Raises:
        FileNotFoundError: Nothing at `path`.
        ValueError: The file is damaged, or its tensors have other names or shapes.
    """
    check_not_adapter_only(path)
    model_shapes = {
        name: _format_tensor_shape(tensor) for name, tensor in model.state_dict().items()
    }
    if has_checkpoint(path):
        tensors = read_checkpoint_weights(path.parent, model, load_weights)
    else:
        tensors = _read_weights_file(path)
    if not any(name.startswith("module.") for name in model_shapes):
        tensors = {name.removeprefix("module."): tensor for name, tensor in tensors.items()}
    file_shapes = {name: _format_tensor_shape(tensor) for name, tensor in tensors.items()}
    for name in (*model_shapes, *file_shapes):
        if file_shapes.get(name) != model_shapes.get(name):
            raise ValueError(
                f"model.initial_weights={path} has"
                f" {_describe_tensor(name, file_shapes)}, and the model has"
                f" {_describe_tensor(name, model_shapes)}; use the"
                " file of a run with the same model and data"
            )
    for layer in find_quantized_layers(model).values():
        # Only an 8-bit layer that has not been called can load another base.
        if getattr(layer.weight, "SCB", None) is None:
            register_quantized_load_hook(layer)
    model.load_state_dict(tensors)


def _read_weights_file(path: Path) -> dict[str, Tensor]:
    """Read the tensors of a safetensors file, or of a state_dict that `torch.save` wrote."""
    is_safetensors = require_regular_file(path).suffix == ".safetensors"
    advice = (
        "write the weights with torch.save(model.state_dict(), FILE), or name the file"
        " *.safetensors"
    )
    with wrap_parse_errors(path, "tensors by name", advice):
        content: Any = (
            load_file(path) if is_safetensors else torch.load(path, "cpu", weights_only=True)
        )
        return {name: one.detach() for name, one in content.get("state_dict", content).items()}


def _format_tensor_shape(tensor: Tensor) -> str:
    """Format a tensor's shape as "[3, 4]", adding "of integers" or "of complex numbers" if so.

    The precision is omitted, so that float16 and float32 weights give the same text.
    """
    kind = "complex numbers" if tensor.is_complex() else "integers"
    return f"{list(tensor.shape)}" + ("" if tensor.is_floating_point() else f" of {kind}")


def _describe_tensor(name: str, shapes: dict[str, str]) -> str:
    """Return "NAME of shape ..." for an error message, or "no NAME" if `shapes` lacks the name."""
    return f"{name} of shape {shapes[name]}" if name in shapes else f"no {name}"


def build_model_factory(cfg: DictConfig) -> Callable[..., nn.Module]:
    """Return the configured model's constructor, to be called with (input_shape, num_outputs).

    The `model.*` settings are bound to it, except those that fedlocal applies itself, such as
    `frozen` and `initial_weights`.
    """
    # A deep copy keeps its parent, so the model's settings may refer to others, as ${lr} does.
    settings = deepcopy(cfg.model)
    with open_dict(settings):
        for key in {*settings} & {*RUN_KEYS, *_select_generic_model_options(cfg)}:
            del settings[key]
    return instantiate_group("model", settings, _convert_="all")


def read_model_options(cfg: DictConfig) -> ModelOptions:
    """Return the `model.*` settings on how the model is trained, such as its frozen layers."""
    given = OmegaConf.to_container(cfg.model, resolve=True)
    return ModelOptions(**{key: given[key] for key in MODEL_OPTIONS})  # type: ignore[index, call-overload]


def _check_per_token_targets(model_import_path: str, dataset: Dataset) -> None:
    """Raise ValueError if a built-in text model and the dataset disagree on the kind of target.

    Both must have a target at every token position, or both one per example. `model_import_path` is
    the model's dotted path, `cfg.model._target_`.
    """
    name = model_import_path.removeprefix("fedlocal.models.")
    if name in ("gpt", "causal_lm") and not dataset.has_token_targets:
        raise ValueError(
            f"model={name} predicts at every position, and dataset {dataset.name} has one target"
            " per example; use dataset=tokens, or model=char_transformer"
        )
    per_window = ("char_gru", "char_lstm", "char_transformer", "text_cnn")
    if name in per_window and dataset.has_token_targets:
        raise ValueError(
            f"model={name} makes one prediction per window, and dataset {dataset.name} has a target"
            " at every position; use model=gpt"
        )


def _check_input_kind(takes_tokens: bool, dataset: Dataset) -> None:
    """Raise ValueError if the model and the dataset disagree on token or numeric inputs."""
    is_structured = isinstance(dataset.x_train, CollatedInputs) or dataset.origin.is_structured
    if is_structured and (takes_tokens or not dataset.input_shape):
        raise ValueError(
            f"the examples of dataset {dataset.name} are no plain pairs (x, y), so their shape and"
            " vocabulary are unknown; use model=own, and give it such sizes as +model.NAME=VALUE"
        )
    if takes_tokens and dataset.num_tokens is None:
        raise ValueError(
            f"the model reads token indices, and dataset {dataset.name} has numeric features; use"
            " another model, for example model=mlp, or dataset=text or dataset=text_csv"
        )
    if not takes_tokens and dataset.num_tokens is not None:
        others = "char_gru, model=char_transformer or model=text_cnn"
        raise ValueError(
            f"dataset {dataset.name} has token indices, and the model reads numeric features; use"
            f" model={'gpt' if dataset.has_token_targets else others}, or give numbers as floats"
        )
