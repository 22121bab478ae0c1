"""Decide whether a run folder holds a model's adapters in place of all its tensors."""

from collections.abc import Collection
from pathlib import Path

from torch import nn

from fedlocal.runs.results.pretrained import has_reloadable_base_model, list_unsaved_tensors
from fedlocal.utils.run_layout import ADAPTER
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Attribute of a peft model under `model.adapter_only=true`; copies of the model keep it.
_ATTRIBUTE = "_fedlocal_adapter_only"
_NO_EFFECT = "adapter_only has no effect, and the whole model is saved: %s"
_NO_PEFT = "the model must contain exactly one peft model"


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

    Args:
        model: The model.
        trained_names: Names of the tensors that the run has changed.
        is_requested: The argument `adapter_only` of `Result.save`.
    """
    if has_reloadable_base_model(model):
        return True
    if not (is_requested or any(_ATTRIBUTE in vars(module) for module in model.modules())):
        return False
    if _find_peft_model(model) is None:
        log.warning(_NO_EFFECT, _NO_PEFT)
        return False
    if unsaved := list_unsaved_tensors(model, trained_names):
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
