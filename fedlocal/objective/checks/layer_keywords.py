"""Warn where `last_layer`, `first_layers` or `norm_layers` miss layers that their names describe.

The keywords select by the order and the classes of a model's modules.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import cache
from typing import Any

from torch import Tensor, nn
from torch.nn.utils.parametrize import is_parametrized

from fedlocal.objective.checks.dry_run import DryRun, raise_if_out_of_memory
from fedlocal.objective.network.model import (
    copy_model_sharing_frozen,
    map_canonical_names,
    select_parameter_names,
)
from fedlocal.objective.network.parameter_names import LAYER_KEYWORDS, match_pattern
from fedlocal.objective.objective import ModelOptions
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# End of the class names of normalization layers, such as InstanceNorm2d and LlamaRMSNorm.
_NORM_CLASS = re.compile(r"Norm(Act)?(\dd)?$")
# Largest number of names in a message.
_MAX_SHOWN_NAMES = 4


def warn_of_misleading_layer_keywords(dry_runs: Sequence[DryRun], options: ModelOptions) -> None:
    """Warn if a keyword such as `last_layer` in `frozen` or `personal` selects wrong layers.

    The keywords select by the order and the classes of the modules. So `last_layer`, for example,
    selects the module that was registered last, which need not produce the model's output.
    `dry_runs` are one or more batches with the same model, which is not changed.
    """
    model = dry_runs[0].model
    find_heads = cache(lambda: [name for one in dry_runs for name in _find_head_parameters(one)])
    for key, patterns in (("frozen", options.frozen), ("personal", options.personal)):
        for word in filter(LAYER_KEYWORDS.__contains__, patterns):
            if not match_pattern(word, map_canonical_names(model)):
                _warn_of_misleading_layer_keyword(model, key, patterns, word, find_heads)


def _warn_of_misleading_layer_keyword(
    model: nn.Module,
    setting_name: str,
    patterns: Sequence[str],
    keyword: str,
    find_head_parameters: Callable[[], list[str]],
) -> None:
    """Warn if one `keyword` among a setting's `patterns` selects the wrong layers."""
    selected = {*select_parameter_names(model, setting_name, patterns)}
    # A frozen parameter is not exchanged, whether it is personal or not.
    trained = {
        n for n, p in model.named_parameters() if p.requires_grad or setting_name == "frozen"
    }
    if keyword == "norm_layers":
        described = [
            name
            for name, _ in model.named_parameters()
            if _NORM_CLASS.search(type(model.get_submodule(name.rpartition(".")[0])).__name__)
        ]
    else:
        described = find_head_parameters()
    should_select = keyword != "first_layers"
    wrong = [name for name in described if name in trained and (name in selected) != should_select]
    if not wrong:
        return
    layers = _format_layer_names(wrong)
    last = _format_layer_names(LAYER_KEYWORDS["last_layer"](model))
    problems = {
        "last_layer": f"selects {last}, the module that was registered last, but not {layers},"
        " which the model's output comes from",
        "first_layers": f"selects all modules except {last}, which was registered last, and so"
        f" includes {layers}, which the model's output comes from",
        "norm_layers": f"selects BatchNorm, LayerNorm and GroupNorm, but not {layers}",
    }
    log.warning(
        "%s=[%s] %s; to choose other layers, list their names in model.%s",
        setting_name,
        keyword,
        problems[keyword],
        setting_name,
    )


def _find_head_parameters(dry_run: DryRun) -> list[str]:
    """Return the parameter names of a model's output layers, found by running one batch.

    These parameters affect the loss without passing through another layer that has parameters. The
    result is [] if the model cannot run with the inputs of its layers detached.
    """
    model = copy_model_sharing_frozen(dry_run.model).eval()
    for parameter in model.parameters():
        parameter.requires_grad_(parameter.is_floating_point())
    for layer in model.modules():
        if is_parametrized(layer) or [*layer.parameters(recurse=False)]:
            layer.register_forward_pre_hook(_detach_inputs, with_kwargs=True)
    detached_run = replace(dry_run, model=model)
    try:
        gradients = detached_run.compute_gradients(detached_run.run_model_and_loss().loss)
    except ValueError as error:
        raise_if_out_of_memory(error)
        # The model needs the graph of its inputs, for example to differentiate by them.
        return []
    return [name for name, gradient in gradients.items() if gradient is not None]


def _detach_inputs(
    layer: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Forward pre-hook that detaches a layer's tensor arguments from the autograd graph."""

    def detach(value: Any) -> Any:
        return value.detach() if isinstance(value, Tensor) else value

    return tuple(map(detach, args)), {name: detach(value) for name, value in kwargs.items()}


def _format_layer_names(parameter_names: Iterable[str]) -> str:
    """Format the layers that own the named parameters as a short list for a warning.

    For example, "head.weight" and "head.bias" give "head". A parameter of the root module is listed
    by its own name. Layers after the fourth are only counted.
    """
    names = [*dict.fromkeys(name.rpartition(".")[0] or name for name in parameter_names)]
    more = f" and {len(names) - _MAX_SHOWN_NAMES} more" if len(names) > _MAX_SHOWN_NAMES else ""
    return ", ".join(names[:_MAX_SHOWN_NAMES]) + more
