"""Save a trained model in the formats of peft and Transformers, or only its adapters."""

import re
from collections.abc import Collection, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from torch import Tensor, nn

from fedlocal.models.causal import CausalLM
from fedlocal.objective.network.model import copy_sharing_tensors
from fedlocal.runs.results.tensor_files import Guarantee, write_dp_guarantee
from fedlocal.utils.files.run_layout import ADAPTER
from fedlocal.utils.files.writing import (
    DRAFT_PREFIX,
    delete_folder,
    replace_file,
    reset_file_permissions,
)
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.trees import ParamSpec

log = get_logger(__name__)

# Subfolder of the adapter folder, with one folder for each client's personalized model.
CLIENTS_FOLDER = "clients"

# Attribute of a peft model under `model.adapter_only=true`; copies of the model keep it.
_ATTRIBUTE = "_fedlocal_adapter_only"
_NO_EFFECT = "adapter_only has no effect, and the whole model is saved: %s"
_NO_PEFT = "the model must contain exactly one peft model"


def has_reloadable_base_model(model: nn.Module) -> bool:
    """Return whether a model's pretrained base can be reloaded by name, and need not be saved."""
    return isinstance(model, CausalLM) and model.has_stored_base


def has_adapters(model: nn.Module) -> bool:
    """Return whether a model is or contains a peft model."""
    return any(hasattr(module, "peft_config") for module in model.modules())


def compute_merged_lora_deltas(
    spec: ParamSpec, initial_params: Tensor, final_params: Tensor
) -> dict[str, Tensor]:
    """Return the weight change of each layer into which training has merged LoRA updates.

    The parameters are flat vectors [P] with the layout `spec`. The result has the change of each
    base weight, [outputs, inputs], by layer name.
    """
    changes = spec.named(final_params - initial_params) if spec.held else {}
    merged = (adapter for adapter in spec.adapters if adapter.merged)
    return {a.layer: changes[a.base].T if a.transposed else changes[a.base] for a in merged}


def save_pretrained(
    model: nn.Module,
    trained: Collection[str],
    changes: Mapping[str, Tensor],
    folder: Path,
    guarantee: Guarantee | None = None,
    omits_base: bool = False,
) -> None:
    """Save a model's adapters or, if it has no adapters, the Transformers model in it.

    Args:
        model: A peft or Transformers model, or a module that contains one.
        trained: Names of the tensors that the run has changed; a warning reports unsaved ones.
        changes: Weight changes that training has merged into the base model, by layer name. They
            are saved as full-rank adapters.
        folder: The output directory, which is created if needed.
        guarantee: Epsilon and delta of a private run's model.
        omits_base: Whether to leave out frozen embeddings that peft would add to the adapters.

    Raises:
        ValueError: The model contains no such model, or several.
    """
    model = _convert_changes_to_adapters(model, changes) if changes else model
    inner = _find_hugging_face_module(model)
    is_peft = hasattr(inner, "peft_config")
    omits_base = omits_base or has_reloadable_base_model(model)
    # peft's default, "auto", asks the Hugging Face Hub whether the vocabulary has grown.
    options = {"save_embedding_layers": False} if is_peft and omits_base else {}
    folder.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=folder, prefix=DRAFT_PREFIX, ignore_cleanup_errors=True) as draft:
        inner.save_pretrained(draft, **options)
        for path in sorted(Path(draft).rglob("*.safetensors")):
            write_dp_guarantee(path, guarantee)
        reset_file_permissions(Path(draft))
        for path in Path(draft).iterdir():
            if path.is_dir():
                delete_folder(folder / path.name)
            replace_file(path, folder / path.name)
    if unsaved := _list_unsaved_tensors(model, trained):
        log.warning(
            "%s lacks %d tensors that the run has changed (first: %s), and so is not the trained"
            " model; result.save(FOLDER) writes all tensors, and peft also saves the modules listed"
            " in modules_to_save",
            folder,
            len(unsaved),
            unsaved[0],
        )
    if changes:
        size = sum(path.stat().st_size for path in folder.rglob("adapter_model.safetensors"))
        log.warning(
            "%s holds the change of the base model in %d layers, as adapters of full rank: %.3g MB",
            folder,
            len(changes),
            size / 1e6,
        )


def _find_hugging_face_module(model: nn.Module) -> Any:
    """Return the outermost peft or Transformers module, which has `save_pretrained`."""
    candidates = [
        name for name, module in model.named_modules() if hasattr(module, "save_pretrained")
    ]
    siblings = [
        name
        for name in candidates[1:]
        if candidates[0] and not name.startswith(f"{candidates[0]}.")
    ]
    if not candidates or siblings:
        has = f"several ({candidates[0]}, {siblings[0]})" if candidates else "none"
        raise ValueError(
            f"save_pretrained writes one model of peft or Transformers, and this model holds {has};"
            " result.save(FOLDER) writes all of its tensors"
        )
    return model.get_submodule(candidates[0])


def _convert_changes_to_adapters(
    model: nn.Module, weight_deltas: Mapping[str, Tensor]
) -> nn.Module:
    """Return a copy of a model whose LoRA adapters express the weight changes at full rank.

    One factor of each adapter is the layer's weight change, and the other is an identity matrix.
    """
    model = copy_sharing_tensors(model)
    peft = _find_hugging_face_module(model)
    names = {module: name for name, module in peft.get_base_model().named_modules()}
    for name, change in weight_deltas.items():
        layer: Any = model.get_submodule(name)
        (key,) = layer.lora_A
        rank = min(change.shape)
        config = peft.peft_config[key]
        identity = torch.eye(rank).to(change)
        factor_a, factor_b = (identity, change) if change.shape[1] == rank else (change, identity)
        layer.lora_A[key].weight = nn.Parameter(factor_a.contiguous())
        layer.lora_B[key].weight = nn.Parameter(factor_b.contiguous())
        layer.r[key] = rank
        # Choose alpha so that the adapter's scale is 1.
        layer.lora_alpha[key] = rank**0.5 if config.use_rslora else rank
    for key, config in peft.peft_config.items():
        ranks_and_alphas = {
            name: (module.r[key], module.lora_alpha[key])
            for module, name in names.items()
            if key in getattr(module, "lora_alpha", ())
        }
        # The largest pair is the default. This suits vLLM, which ignores the patterns, needs the
        # largest rank as `r`, and scales all layers by `lora_alpha / r`.
        default = max(ranks_and_alphas.values())
        config.r, config.lora_alpha = default
        exceptions = {
            f"(?:^{re.escape(name)})": pair
            for name, pair in ranks_and_alphas.items()
            if pair != default
        }
        config.rank_pattern = {pattern: rank for pattern, (rank, _) in exceptions.items()}
        config.alpha_pattern = {pattern: alpha for pattern, (_, alpha) in exceptions.items()}
    return model


def _list_unsaved_tensors(model: nn.Module, trained_names: Collection[str]) -> list[str]:
    """Return the names of the trained tensors that `save_pretrained` leaves out."""
    inner = _find_hugging_face_module(model)
    if hasattr(inner, "peft_config"):
        from peft import get_peft_model_state_dict

        saved = [
            get_peft_model_state_dict(inner, None, key, False, False) for key in inner.peft_config
        ]
    else:
        saved = [inner.state_dict()]
    saved_pointers = {tensor.data_ptr() for named in saved for tensor in named.values()}
    tensors = model.state_dict()
    return [
        name
        for name in trained_names
        if name in tensors and tensors[name].data_ptr() not in saved_pointers
    ]


def mark_for_adapter_only_saving(model: nn.Module) -> None:
    """Mark a peft model and its later copies, so that only their adapters are saved."""
    if (peft := _find_peft_model(model)) is None:
        log.warning(_NO_EFFECT, _NO_PEFT)
    else:
        vars(peft)[_ATTRIBUTE] = True


def should_save_adapter_only(
    model: nn.Module, trained_names: Collection[str], is_requested: bool = False
) -> bool:
    """Return whether to save only a model's peft adapters instead of all its weights.

    This holds if the base model can be reloaded by name, or if the user has asked for it. A request
    is ignored with a warning if there is no single peft model, or if trained tensors would be lost.

    `is_requested` is the argument `adapter_only` of `Result.save`.
    """
    if has_reloadable_base_model(model):
        return True
    if not (is_requested or any(_ATTRIBUTE in vars(module) for module in model.modules())):
        return False
    if _find_peft_model(model) is None:
        log.warning(_NO_EFFECT, _NO_PEFT)
        return False
    if unsaved := _list_unsaved_tensors(model, trained_names):
        reason = f"the adapter lacks the trained {unsaved[0]}; list its layer in modules_to_save"
        log.warning(_NO_EFFECT, reason)
    return not unsaved


def check_not_adapter_only(path: Path) -> None:
    """Raise ValueError if a path to weights leads to a peft adapter without its base model."""
    candidates = [path, path / ADAPTER]
    if path.name.startswith("adapter_"):
        candidates.append(path.parent)
    elif path.name.startswith("model.") and not path.exists():
        candidates.append(path.with_name(path.stem.replace("model", ADAPTER)))
    for folder in candidates:
        if (folder / "adapter_config.json").is_file():
            raise ValueError(
                f"{folder} holds an adapter without its base model; load it with"
                f" peft.PeftModel.from_pretrained(base, {str(folder)!r}), and add is_trainable=True"
                " to train it further"
            )


def _find_peft_model(model: nn.Module) -> nn.Module | None:
    """Return the peft model within `model`, which may be `model` itself.

    Returns None if there is none, or if `model` has another peft or Transformers model outside it.
    """
    pretrained = [module for module in model.modules() if hasattr(module, "save_pretrained")]
    is_single = (
        pretrained
        and hasattr(pretrained[0], "peft_config")
        and {*pretrained} <= {*pretrained[0].modules()}
    )
    return pretrained[0] if is_single else None
