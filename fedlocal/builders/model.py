"""Build the model that the configuration group `model` describes."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, fields
from functools import partial
from typing import Any

import torch
from omegaconf import DictConfig, OmegaConf
from torch import nn

from fedlocal.builders.initial_weights import check_model_is_complete, load_weights, locate_weights
from fedlocal.data.clients.clients import are_all_clients_remote
from fedlocal.data.dataset import Dataset
from fedlocal.data.lazy.inputs import CollatedInputs
from fedlocal.data.loaders.text.vocabulary import read_word_vectors
from fedlocal.data.loaders.vision.scaling import get_image_normalization
from fedlocal.data.pixels import Pixels
from fedlocal.models.causal import CausalLM, causal_lm
from fedlocal.models.libraries import ImageInput
from fedlocal.objective import Loss
from fedlocal.objective.criteria import BinaryCrossEntropy
from fedlocal.objective.network.memory_options import apply_memory_options
from fedlocal.objective.objective import ModelOptions
from fedlocal.runs.results.pretrained import mark_for_adapter_only_saving
from fedlocal.settings.errors import describe_user_code_error
from fedlocal.settings.known_keys import SHARED_MODEL_KEYS
from fedlocal.settings.overrides import omit_keys
from fedlocal.settings.targets import instantiate_group, locate_target
from fedlocal.settings.type_checks import select_shared_settings
from fedlocal.utils.deviations import refuse_deviation
from fedlocal.utils.machine.device import guard_parameter_memory
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.user_code import read_signature

log = get_logger(__name__)

# Keys of the group model that configure the run and not the model.
MODEL_OPTIONS = tuple(field.name for field in fields(ModelOptions))
# Models that convert images to the scaling of their pretrained weights.
_RESCALING_MODELS = ("fedlocal.models.torchvision", "fedlocal.models.timm")


def build_configured_model(
    cfg: DictConfig, dataset: Dataset, loss: Loss | None, client: int | None = None
) -> nn.Module:
    """Build the seeded model that `cfg.model` describes, and load its initial weights, if any.

    The constructor gets `client` as `client_id`, for models that differ between clients.

    Raises:
        FileNotFoundError: The file of initial weights is missing.
        ValueError: The constructor fails, or the model does not fit the data or the weights.
    """
    make_model = build_model_factory(cfg)
    if client is not None:
        make_model = partial(make_model, client_id=client)
    scaling = build_image_normalization_kwargs(cfg, get_image_normalization(dataset))
    make_model = partial(make_model, **scaling)
    # For two classes, binary cross-entropy needs a single logit.
    has_single_logit = isinstance(loss, BinaryCrossEntropy) and dataset.num_classes is not None
    arguments: list[Any] = [dataset.input_shape, 1 if has_single_logit else dataset.num_outputs]
    has_token_count = "num_tokens" not in cfg.model or dataset.num_tokens is not None
    takes_tokens = "num_tokens" in read_signature(make_model).parameters and has_token_count
    if takes_tokens or str(cfg.model._target_).startswith("fedlocal."):
        _check_fits_data(cfg.model._target_.removeprefix("fedlocal.models."), takes_tokens, dataset)
    if takes_tokens and "num_tokens" not in cfg.model:
        arguments.append(dataset.num_tokens)
    num_outputs = arguments[1]
    arguments = select_model_arguments(make_model, arguments)
    if not arguments:
        # A constructor that gets no sizes may have another default for its number of outputs.
        for name, parameter in read_signature(make_model).parameters.items():
            default = parameter.default
            is_count = name.endswith(("classes", "outputs", "labels")) and type(default) is int
            if is_count and name not in cfg.model and default != num_outputs:
                log.warning(
                    f"{cfg.model._target_} keeps its default {name}={default}; these data need"
                    f" +model.{name}={num_outputs}"
                )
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
        weights = locate_weights(cfg.model.initial_weights)
        check_model_is_complete(weights)
        load_weights(model, weights)
        if isinstance(model, CausalLM):
            model.has_stored_base = False
    elif str(cfg.model._target_).startswith("fedlocal.models."):
        _check_word_vectors(cfg, dataset)
    if isinstance(model, CausalLM) and "revision" in cfg.model.keys():
        # A resumed run loads the same base.
        cfg.model.revision = cfg.model.revision or model.commit
    options = _select_generic_model_options(cfg)
    options.pop("forward", None)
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
    """Return the `model.*` settings, such as `forward`, that fedlocal applies to any model."""
    group = cfg.model
    options = select_shared_settings("model", group, SHARED_MODEL_KEYS)
    # Without adapters, only `model.frozen` says which parameters are frozen.
    is_whole = locate_target("model", group._target_) is causal_lm and group.get("lora") is None
    if is_whole and "frozen_dtype" in group.keys():
        options["frozen_dtype"] = group.frozen_dtype
    return options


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
            f"dataset.word_vectors={dataset_vectors} only defines the vocabulary, and the embedding"
            f" starts from random values; model=text_cnn model.word_vectors={dataset_vectors} loads"
            " the vectors"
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
            f"the scaling of the images of {dataset.name} is unknown, so {cfg.model.name} gets them"
            " unchanged; its weights expect values from 0 to 1, minus the mean"
            f" {conversion.expected.mean} and divided by the std {conversion.expected.std}"
        )
    loaded = cfg.dataset.get("size")
    side = conversion.size[0]
    if isinstance(loaded, int) and loaded < side:
        log.warning(
            f"images are loaded at dataset.size={loaded} and enlarged to {side} pixels for"
            f" {cfg.model.name}; if the files are larger, dataset.size={side} keeps their detail"
        )


def build_model_factory(cfg: DictConfig) -> Callable[..., nn.Module]:
    """Return the model's constructor with its own settings; it takes (input_shape, num_outputs)."""
    omitted = [*MODEL_OPTIONS, "initial_weights", *_select_generic_model_options(cfg)]
    return instantiate_group("model", omit_keys(cfg.model, omitted), _convert_="all")


def read_model_options(cfg: DictConfig) -> ModelOptions:
    """Return the `model.*` settings on how the model is trained, such as its frozen layers."""
    given = OmegaConf.to_container(cfg.model, resolve=True)
    return ModelOptions(**{key: given[key] for key in MODEL_OPTIONS})  # type: ignore[index, call-overload]


def _check_fits_data(name: str, takes_tokens: bool, dataset: Dataset) -> None:
    """Raise ValueError if a model and the dataset disagree on the kind of inputs or targets."""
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
