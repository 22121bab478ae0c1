"""Copy a user's model for training, and flatten the copy into vectors."""

import torch
from torch import Tensor, nn

from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.layout import Layout
from fedlocal.objective.network.evaluation_state import (
    check_eval_keeps_frozen_weights,
    rebind_parameters_as_views,
)
from fedlocal.objective.network.frozen import clone_shared_frozen_parameters
from fedlocal.objective.network.model import (
    check_model,
    check_parameter_values,
    copy_model_to_device,
    copy_with_separate_parameters,
    freeze_parameters,
    parse_dtype,
)
from fedlocal.objective.network.upcasting import list_upcast_parameters
from fedlocal.objective.options import ModelOptions
from fedlocal.slots.adapters import Adapters
from fedlocal.slots.custom import find_custom_components
from fedlocal.utils.model_size import check_model_fits_in_memory
from fedlocal.vectors.lora import Adapter

# Fewest copies of the trained parameters that a run holds; most runs hold 20 to 40.
MIN_MODEL_COPIES = 6


def flatten_model(model: nn.Module, layout: Layout, like: Tensor) -> tuple[Tensor, LocalParts]:
    """Flatten a model's tensors into vectors with the dtype of `like`.

    Where possible, the model's shared parameters become views of the returned vector.

    Returns:
        The vector of the parameters that clients exchange, and the vectors of the personal
        parameters and the buffers. `layout` assigns the tensors to these three groups.
    """
    named = dict(model.named_parameters()) | dict(model.named_buffers())
    local_parts = LocalParts(
        layout.personal.flat(named, like) if layout.personal.names else (),
        layout.buffers.flat(named, like) if layout.buffers.names else (),
    )
    initial = layout.shared.flat(named, like)
    rebind_parameters_as_views(model, layout.shared, initial)
    return initial, local_parts


def copy_model_for_training(
    model: nn.Module,
    options: ModelOptions,
    *,
    device: torch.device,
    dtype: torch.dtype | str | None,
    adapters: Adapters | None,
    copies_frozen: bool,
) -> tuple[nn.Module, tuple[Adapter, ...]]:
    """Validate the user's model, and copy it to the run's device and dtype for training.

    The parameters in `options.frozen` are frozen, and `adapters`, if given, prepares the model's
    LoRA adapters. Large or quantized frozen parameters may still share memory with the original.
    `copies_frozen` clones the large ones if memory suffices and no parameter is upcast.

    Returns:
        The copy in train mode, and the descriptions of its adapters; () if `adapters` is None.
    """
    check_model(model)
    original = model
    # A user's `prepare` may write to any parameter.
    shared = () if adapters is not None and find_custom_components(adapters) else model.parameters()
    model = copy_model_to_device(model, device, parse_dtype(dtype), shared)
    freeze_parameters(model, options.frozen)
    check_parameter_values(model)
    adapted = () if adapters is None else adapters.prepare(model)
    trained = (one for one in model.parameters() if one.requires_grad and one.is_cpu)
    check_model_fits_in_memory(sum(one.nbytes for one in trained), MIN_MODEL_COPIES)
    model = copy_with_separate_parameters(model)
    check_eval_keeps_frozen_weights(model)
    # A model's own `train()` may freeze further parameters.
    frozen = [one for one in model.parameters() if not one.requires_grad]
    model.train()
    for parameter in frozen:
        parameter.requires_grad_(False)
    if copies_frozen and not any(True for _ in list_upcast_parameters(model)):
        clone_shared_frozen_parameters(model, original)
    return model, adapted
