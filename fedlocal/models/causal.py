"""Pretrained models from Transformers: causal language models with LoRA, and classifiers."""

import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from fedlocal.objective.network.memory_options import enable_gradient_checkpointing
from fedlocal.objective.network.model import cast_model
from fedlocal.objective.network.upcasting import (
    enable_upcasting,
    parse_frozen_dtype,
    upcast_parameters_on_use,
)
from fedlocal.utils.checks import check_integer, check_number
from fedlocal.utils.files.reading import wrap_parse_errors
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

_LORA_DEFAULTS = {"r": 8, "alpha": None, "targets": None, "dropout": 0.0}


class CausalLM(nn.Module):
    """Causal language model: right-padded token ids [B, T] -> logits [B, T, vocabulary].

    Attributes:
        model: What `AutoModelForCausalLM.from_pretrained` returns, optionally with peft adapters.
        has_stored_base: Whether the base model can be reloaded by its name. If so, a run folder
            stores only the adapters.
        commit: The base model's commit on the Hugging Face Hub; None for a local folder.
    """

    def __init__(
        self, model: nn.Module, has_stored_base: bool = False, commit: str | None = None
    ) -> None:
        super().__init__()
        self.model = model
        self.has_stored_base = has_stored_base
        self.commit = commit

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits."""
        return self.model(input_ids=x, use_cache=False).logits


def causal_lm(
    input_shape: tuple[int, ...],
    num_outputs: int,
    num_tokens: int,
    name: str,
    lora: Mapping[str, Any] | None = None,
    frozen_dtype: str | torch.dtype | None = None,
    gradient_checkpointing: bool = False,
    revision: str | None = None,
) -> CausalLM:
    """Return a pretrained model that predicts the next token at every position, in float32.

    Args:
        input_shape: (T,), the tokens of an example.
        num_outputs: Not read; the model has its own vocabulary.
        num_tokens: Size of the data's vocabulary.
        name: Name on Hugging Face, or a folder that `save_pretrained` wrote.
        lora: `r`, `alpha` (None is 2 r), `targets` (names of layers, or "all-linear"; None uses
            peft's default for the architecture) and `dropout` of the adapters. None trains
            everything.
        frozen_dtype: "bfloat16" or "float16" loads and keeps the frozen base model of the adapters
            in that dtype; None keeps it in float32.
        gradient_checkpointing: Whether the backward pass recomputes each layer's activations.
        revision: A branch, tag or commit on Hugging Face; None for the latest version. Saved
            adapters name the commit.

    Raises:
        ImportError: transformers or peft is missing.
        ValueError: The model cannot be loaded, is not causal, or does not fit the data.
    """
    if not all(map(find_spec, ["transformers", *(["peft"] if lora is not None else [])])):
        raise ImportError("model=causal_lm needs packages: uv pip install 'fedlocal[language]'")
    settings = None if lora is None else _parse_lora_settings(lora)
    if (storage := parse_frozen_dtype(frozen_dtype)) and settings is None:
        log.warning("frozen_dtype has no effect with lora=None, which freezes no parameters")
        storage = None
    with _silence_hugging_face():
        model, commit = _load_pretrained(str(name), revision, storage or torch.float32)
        if storage is not None:
            enable_upcasting(model.requires_grad_(False), storage)
            cast_model(model, torch.float32)
        _check_context_and_vocabulary(name, model, input_shape[0], num_tokens)
        _check_causal(name, model)
        # peft would round the initial adapters to the dtype of their base layers.
        with nullcontext() if storage is None else upcast_parameters_on_use(storage, torch.float32):
            if settings is not None:
                model = _add_lora_adapters(model, settings | {"revision": commit})
    if gradient_checkpointing:
        enable_gradient_checkpointing(model)
    return CausalLM(model, has_stored_base=settings is not None, commit=commit)


def _parse_lora_settings(lora: Mapping[str, Any]) -> dict[str, Any]:
    """Validate the `model.lora` settings, and return the arguments of peft's `LoraConfig`."""
    if not isinstance(lora, Mapping) or lora.keys() - _LORA_DEFAULTS.keys():
        raise ValueError(
            f"model.lora has the keys {', '.join(_LORA_DEFAULTS)} or is null, got {lora!r}"
        )
    r, alpha, targets, dropout = (lora.get(key, default) for key, default in _LORA_DEFAULTS.items())
    check_integer("model.lora.r", r, 1, "; model.lora=null trains everything")
    alpha = 2 * r if alpha is None else alpha
    check_number("model.lora.alpha", alpha, "; null is 2 r", above=0)
    check_number("model.lora.dropout", dropout, least=0)
    if dropout >= 1:
        raise ValueError(f"model.lora.dropout must be in [0, 1), got {dropout}")
    # peft treats any other string as a regular expression for full module names.
    targets = [targets] if isinstance(targets, str) and targets != "all-linear" else targets
    return {"r": r, "lora_alpha": alpha, "target_modules": targets, "lora_dropout": dropout}


@contextmanager
def _silence_hugging_face() -> Iterator[None]:
    """Suppress the Hugging Face libraries' progress bars and non-error logs within the block."""
    from huggingface_hub.utils import logging as hub_logging
    from transformers.utils import logging as transformers_logging

    transformers_level = transformers_logging.get_verbosity()
    hub_level = hub_logging.get_verbosity()
    had_bars = transformers_logging.is_progress_bar_enabled()
    transformers_logging.set_verbosity_error()
    hub_logging.set_verbosity_error()
    transformers_logging.disable_progress_bar()
    try:
        with warnings.catch_warnings():
            # peft corrects `fan_in_fan_out` for each layer type itself.
            warnings.filterwarnings("ignore", "fan_in_fan_out")
            yield
    finally:
        transformers_logging.set_verbosity(transformers_level)
        hub_logging.set_verbosity(hub_level)
        if had_bars:
            transformers_logging.enable_progress_bar()


def _load_pretrained(name: str, revision: str | None, dtype: torch.dtype) -> tuple[Any, str | None]:
    """Load a causal language model from a folder or the Hub; return it and any commit.

    Raises:
        ValueError: The folder holds peft adapters instead of a whole model, or the model cannot be
            read, has no causal architecture, or lacks some weights.
    """
    from transformers import MODEL_FOR_CAUSAL_LM_MAPPING, AutoConfig, AutoModelForCausalLM
    from transformers.utils.hub import cached_file

    folder = Path(name).expanduser()
    if (folder / "adapter_config.json").exists():
        raise ValueError(
            f"model.name={name} holds adapters; give a whole model, which peft's"
            " merge_and_unload().save_pretrained(FOLDER) creates from the adapters"
        )
    # The adapters name their base, and are loaded from other working directories.
    source = str(folder.resolve()) if folder.is_dir() else name
    advice = "give a folder of save_pretrained, or a name on Hugging Face if the Hub is reachable"
    with wrap_parse_errors(Path(name), "a model of Transformers", advice):
        config = AutoConfig.from_pretrained(source, revision=revision, trust_remote_code=False)
        # The Hub's cache has a folder for each commit.
        file = None if folder.is_dir() else cached_file(source, "config.json", revision=revision)
    commit = Path(file).parent.name if file else None
    if type(config) not in MODEL_FOR_CAUSAL_LM_MAPPING:
        raise ValueError(_describe_non_causal(name, f"it is a {config.model_type}"))
    with wrap_parse_errors(Path(name), "a model of Transformers", advice):
        loaded: Any = AutoModelForCausalLM.from_pretrained(
            source,
            revision=commit,
            dtype=dtype,
            trust_remote_code=False,
            use_kernels=False,
            output_loading_info=True,
        )
    model, report = loaded
    if missing := sorted(report["missing_keys"]):
        raise ValueError(_describe_non_causal(name, f"it has no weights for {missing[0]}"))
    return model, commit


def _check_context_and_vocabulary(
    model_name: str, model: Any, sequence_length: int, vocabulary_size: int
) -> None:
    """Raise ValueError if the data exceed the model's context length or vocabulary.

    A much smaller vocabulary in the data suggests another tokenizer, and gives a warning.
    """
    positions = getattr(model.config.get_text_config(), "max_position_embeddings", None)
    if positions is not None and 0 < positions < sequence_length:
        raise ValueError(
            f"model.name={model_name} reads {positions} tokens at most, and examples have"
            f" {sequence_length}; give dataset.context={positions} or less"
        )
    if vocabulary_size > (vocab_size := model.get_input_embeddings().num_embeddings):
        raise ValueError(
            f"model.name={model_name} has a vocabulary of {vocab_size} tokens, and the data have up"
            f" to token {vocabulary_size - 1}; tokenize the data with the model's tokenizer:"
            f" dataset.tokenizer={model_name}"
        )
    if vocabulary_size < vocab_size / 10:
        log.warning(
            "model.name=%s has a vocabulary of %d tokens, and the data have %d: if the data's"
            " tokens are characters, or come from another tokenizer, give dataset.tokenizer=%s",
            model_name,
            vocab_size,
            vocabulary_size,
            model_name,
        )


@torch.no_grad()
def _check_causal(model_name: str, model: Any) -> None:
    """Raise ValueError if a language model's logits at one position depend on the next token."""
    tokens = torch.tensor([[1, 1], [1, model.get_input_embeddings().num_embeddings // 2 + 1]])
    one, other = (CausalLM(model.eval())(row[None])[0, 0] for row in tokens)
    if (one - other).abs().max() > 1e-5 * one.abs().max():
        reason = "it attends to the later tokens that it should predict"
        raise ValueError(_describe_non_causal(model_name, reason))


def _describe_non_causal(name: str, reason: str) -> str:
    """Return the error message for a model that is not a causal language model."""
    return (
        f"model.name={name} is not a causal language model: {reason}; use a model that generates"
        " text, such as distilbert/distilgpt2"
    )


def _add_lora_adapters(model: Any, settings: dict[str, Any]) -> nn.Module:
    """Wrap a model with peft's LoRA adapters; `settings` are the arguments of `LoraConfig`.

    Raises:
        ValueError: A target layer does not exist, or peft rejects the settings.
    """
    from peft import LoraConfig, get_peft_model

    kinds = ("Linear", "Conv1D")
    layers = {n.rpartition(".")[2] for n, m in model.named_modules() if type(m).__name__ in kinds}
    targets = settings["target_modules"]
    names = [f".{n}" for n, _ in model.named_modules()]
    advice = f"give model.lora.targets=all-linear, or some of [{','.join(sorted(layers))}]"
    # peft silently skips an unknown target if another target matches.
    for target in () if targets in (None, "all-linear") else targets:
        if not any(name.endswith(f".{target}") for name in names):
            raise ValueError(
                f"model.lora.targets has {target}, and the model does not have such a layer;"
                f" {advice}"
            )
    try:
        return get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", **settings))
    except ValueError as error:
        reason = " ".join(str(error).split())[:120]
        raise ValueError(f"model.lora.targets={targets}: peft says {reason}; {advice}") from error


class TextClassifier(nn.Module):
    """Classifier of texts: token ids [B, length] -> logits [B, classes].

    Attributes:
        model: What `AutoModelForSequenceClassification.from_pretrained` returns, optionally with
            peft adapters.
        padding: Id of the padding token, which the model does not attend to; None uses the model's
            own padding token. A model without `config.pad_token_id`, such as GPT-2, is given this
            id.
    """

    def __init__(self, model: nn.Module, padding: int | None = None) -> None:
        super().__init__()
        config: Any = model.config
        self.model = model
        self.padding = config.pad_token_id if padding is None else padding
        if config.pad_token_id is None:
            # Decoders classify by the last token that is no padding.
            config.pad_token_id = padding

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits."""
        mask = None if self.padding is None else (x != self.padding).long()
        return self.model(input_ids=x, attention_mask=mask).logits
