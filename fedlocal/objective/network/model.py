"""Check and copy a user's model, and select its frozen and personalized parameters.

The run's copy has no `torch.compile`: the compiler fails on the tensors of many clients, or takes
minutes, and a run compiles whole steps.

A run evaluates many sets of parameters with one module, so a value that the module keeps between
calls in eval mode, such as a cached attention bias, would enter the outputs of the next set. Such a
model is evaluated on a new copy in every call (`copy_for_one_evaluation`).
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from itertools import chain
from types import FunctionType
from typing import Any

import torch
from torch import Tensor, nn

from fedlocal.data.arrays import format_dtype
from fedlocal.objective.network.frozen import (
    count_frozen_bytes,
    find_shareable_frozen_parameters,
    initialize_quantized_layers,
    is_quantized,
    make_quantized_memo,
    make_weight_sharing_memo,
    split_into_blocks,
)
from fedlocal.objective.network.parameter_names import match_parameter_names
from fedlocal.objective.network.upcasting import UpcastingForward, list_upcast_parameters
from fedlocal.objective.network.writes import snapshot_python_attributes
from fedlocal.objective.precision import DTYPES
from fedlocal.utils.machine.device import has_float64
from fedlocal.utils.run_warnings import warn
from fedlocal.utils.torch_private import has_forward_hook, has_gradient_hook
from fedlocal.vectors.trees import ParamSpec

# Bytes of frozen parameters up to which a run has its own copy, which the caller cannot change.
_MAX_COPIED_BYTES = 16 << 20

# Attribute of a compiled module that holds the original module; the prefix of its tensor names.
ORIGINAL_MODULE_ATTRIBUTE = "_orig_mod"


def check_model(model: Any) -> None:
    """Raise ValueError unless `model` is a `torch.nn.Module` that can be copied and trained.

    DataParallel and TorchScript modules, uninitialized lazy parameters, tensors on the meta device
    and parameters with gradient hooks are rejected.
    """
    if isinstance(model, type):
        raise ValueError(
            f"model is the class {model.__name__}, which has not been instantiated; write"
            f" {model.__name__}(...)"
        )
    if isinstance(model, FunctionType):
        raise ValueError(
            f"model is the function {model.__name__}, but must be a torch.nn.Module; if the"
            " function builds a model, pass its result, or else put the function into a module's"
            " forward; a model for each client, model(client_id), needs a fedlocal.Method"
        )
    if not isinstance(model, nn.Module):
        shown = repr(model) if len(repr(model)) < 80 else f"an object of {type(model).__name__}"
        fix = "put a function into a module's forward"
        if isinstance(model, Mapping):
            fix = "build the model and load these tensors with load_state_dict()"
        raise ValueError(f"model must be a torch.nn.Module, got {shown}; {fix}")
    for name, module in model.named_modules():
        description = f"the module {name} of the model" if name else "the model"
        _reject_unsupported_wrapper(description, module)
    for name, parameter in model.named_parameters():
        if isinstance(parameter, nn.parameter.UninitializedParameter):
            raise ValueError(
                f"the parameter {name} is lazy and has no shape yet; call the model once on a"
                " batch before it is given to fedlocal"
            )
        if parameter.requires_grad and has_gradient_hook(parameter):
            raise ValueError(
                f"the parameter {name} has a hook on its gradient, which a copy of the model does"
                " not keep; write it into forward: torch.where(mask, w, w.detach()) masks the"
                " gradient of w"
            )
    for name, tensor in chain(model.named_parameters(), model.named_buffers()):
        if tensor.is_meta:
            raise ValueError(
                f"{name} of the model is on the device meta and has no values; make the model on a"
                " real device, or call model.to_empty(device='cpu') and initialize it"
            )


def _reject_unsupported_wrapper(module_description: str, module: nn.Module) -> None:
    """Raise ValueError if a module is wrapped in (Distributed)DataParallel or is TorchScript.

    Also warn if the module got a forward hook after `torch.compile`, since copies lose that hook.
    `module_description` describes the module in the messages.
    """
    if isinstance(module, nn.DataParallel | nn.parallel.DistributedDataParallel):
        raise ValueError(
            f"{module_description} is wrapped in {type(module).__name__}, but a run places its"
            " clients on the device itself; pass the wrapped model: model.module"
        )
    if isinstance(module, torch.jit.ScriptModule):
        raise ValueError(
            f"{module_description} is compiled by torch.jit, and cannot be called with a client's"
            " parameters; pass the eager module that was scripted or traced"
        )
    if is_compiled(module) and has_forward_hook(module):
        warn(
            f"{module_description} got a hook after torch.compile, which a copy does not keep and"
            " the run does not call; register it before torch.compile",
            stacklevel=2,
        )


def check_parameter_values(model: nn.Module) -> None:
    """Raise ValueError for a NaN parameter, or a trained parameter that is complex or infinite."""
    for name, p in model.named_parameters():
        if p.requires_grad and p.is_complex():
            raise ValueError(
                f"the parameter {name} is {format_dtype(p.dtype)}, but trained parameters must be"
                " real; keep real and imaginary part as [..., 2] and use"
                " torch.view_as_complex in forward"
            )
        # A frozen parameter may hold -inf, as attention masks do, but not NaN.
        blocks = () if is_quantized(p) else split_into_blocks(p)
        if any((~one.isfinite() if p.requires_grad else one.isnan()).any() for one in blocks):
            raise ValueError(
                f"the parameter {name} holds NaN or inf before the first round; initialize it, or"
                " load the weights of a run that did not diverge"
            )


def parse_dtype(dtype: Any) -> torch.dtype | None:
    """Return the `torch.dtype` for a dtype or its name; None for None.

    Raises:
        ValueError: The dtype is not supported.

    >>> parse_dtype("float64")
    torch.float64
    """
    parsed = getattr(torch, dtype, None) if isinstance(dtype, str) else dtype
    if dtype is None or parsed in DTYPES:
        return parsed
    allowed = ", ".join(str(each) for each in DTYPES)
    advice = ""
    if parsed is torch.bfloat16:
        advice = "; precision='bf16' computes in bfloat16 and keeps float32 parameters"
    raise ValueError(f"dtype must be one of {allowed}, got {dtype!r}{advice}")


def check_parameter_dtype(dtype: torch.dtype) -> None:
    """Raise ValueError if the trained parameters have an unsupported dtype."""
    if dtype not in DTYPES:
        allowed = ", ".join(format_dtype(each) for each in DTYPES)
        raise ValueError(
            f"the model's parameters are {format_dtype(dtype)}, but a run supports only"
            f" {allowed}; set dtype=torch.float32, and precision='bf16' to compute in bfloat16"
        )


def copy_model_to_device(
    model: nn.Module,
    device: torch.device,
    dtype: torch.dtype | None,
    reused_parameters: Iterable[nn.Parameter] = (),
) -> nn.Module:
    """Return a copy of a model on a device and in a dtype, with `torch.compile` removed.

    With `dtype` None the tensors keep their dtypes; quantized parameters and those stored in
    `frozen_dtype` always do. The copy reuses the memory of `reused_parameters` and of quantized
    parameters, unless they must be moved or cast.

    Raises:
        ValueError: A tensor is in float64, which the device does not support.
    """
    reused_parameters = {*reused_parameters, *filter(is_quantized, model.parameters())}
    copied = unwrap_compiled(copy_model_sharing_frozen(model, shared=reused_parameters))
    copied = cast_model(disable_hub_kernels(copied), dtype)
    dtypes = {tensor.dtype for tensor in chain(copied.parameters(), copied.buffers())}
    if dtypes & {torch.float64, torch.complex128} and not has_float64(device):
        raise ValueError(
            f"the device {device} has no float64; run with dtype=float32 or device=cpu"
        )
    return initialize_quantized_layers(copied.to(device))


def copy_with_separate_parameters(model: nn.Module) -> nn.Module:
    """Return a deep copy of a model whose trained parameters have their own memory.

    Frozen parameters are copied too, unless they are quantized or together exceed 16 MiB. A
    parameter that was stored in 16 bits and later unfrozen is cast to the dtype of the trained
    parameters.
    """
    is_large = count_frozen_bytes(model) > _MAX_COPIED_BYTES
    frozen = find_shareable_frozen_parameters(model)
    shared = [one for one in frozen.values() if is_large or is_quantized(one)]
    thawed = ((one, dtype) for one, dtype in list_upcast_parameters(model) if one.requires_grad)
    widened = {id(one): nn.Parameter(one.detach().to(dtype)) for one, dtype in thawed}
    return deepcopy(model, make_weight_sharing_memo(shared) | widened)


def copy_model_sharing_frozen(
    model: nn.Module,
    uncopied_tensors: Sequence[Tensor] = (),
    shared: Iterable[nn.Parameter] | None = None,
) -> nn.Module:
    """Deep-copy a model; by default the copy shares the memory of the frozen parameters.

    `shared` gives other parameters to share instead. The copy references `uncopied_tensors`
    themselves.

    Raises:
        ValueError: The model cannot be copied.
    """
    memo = make_weight_sharing_memo(
        find_shareable_frozen_parameters(model).values() if shared is None else shared
    )
    try:
        return deepcopy(model, memo | {id(tensor): tensor for tensor in uncopied_tensors})
    except (RuntimeError, TypeError) as error:
        attributes = snapshot_python_attributes(model).items()
        computed = (path for path, one in attributes if isinstance(one, Tensor) and not one.is_leaf)
        name = next(computed, None)
        if name is None:
            first_line = (str(error).splitlines() or [""])[0]
            raise ValueError(f"the model cannot be copied: {first_line}") from error
        raise ValueError(
            f"the model cannot be copied with the attribute {name}, which was computed from its"
            " parameters: remove the attribute, or detach it; torch.nn.utils.parametrizations has a"
            " weight_norm and a spectral_norm that compute the weight in forward"
        ) from error


def copy_sharing_tensors(model: nn.Module) -> nn.Module:
    """Return a copy of a model that shares the original's parameters and buffers."""
    tensors = chain(model.parameters(), model.buffers())
    return deepcopy(model, {id(t): t for t in tensors} | make_quantized_memo(model.parameters()))


def copy_model_sharing_parameters(model: nn.Module) -> nn.Module:
    """Return a deep copy of a model that shares the parameters of the original.

    Buffers are copied, because `forward` may write to them. The copy is briefly switched to train
    mode, which by convention clears caches of eval mode.
    """
    memo = {id(parameter): parameter for parameter in model.parameters()}
    copied = deepcopy(model, memo | make_quantized_memo(model.parameters()))
    with use_train_mode(copied):
        return copied


def copy_for_one_evaluation(model: nn.Module) -> nn.Module:
    """Return a fresh copy of a model in eval mode, for a single call with other parameters.

    A model that overrides `train()` enters eval mode only after it has received the parameters, so
    that whatever it caches is derived from them.
    """
    copied = copy_model_sharing_parameters(model)
    if has_custom_train_method(copied):
        modes = ExitStack()
        modes.enter_context(use_train_mode(copied))
        copied.register_forward_pre_hook(lambda *_: modes.close(), prepend=True)
    return copied


def cast_model(model: nn.Module, dtype: torch.dtype | None) -> nn.Module:
    """Cast a model's floating-point tensors to `dtype` in place, and return the model.

    Unlike `model.to(dtype)`, this leaves quantized parameters and those stored in `frozen_dtype`
    alone, and casts complex tensors to the complex dtype of the same precision. None changes
    nothing.
    """
    if dtype is None:
        return model
    stored = {id(parameter) for parameter, _ in list_upcast_parameters(model)}
    stored |= {id(parameter) for parameter in model.parameters() if is_quantized(parameter)}
    tensors = [one for one in chain(model.parameters(), model.buffers()) if id(one) not in stored]
    if not stored and not any(tensor.is_complex() for tensor in tensors):
        return model.to(dtype)

    for wrapper in UpcastingForward.find_all(model):
        wrapper.dtype = dtype
    for tensor in tensors:
        if tensor.is_complex():
            tensor.data = tensor.data.to(dtype.to_complex())
        elif tensor.is_floating_point():
            tensor.data = tensor.data.to(dtype)
    return model


def freeze_parameters(model: nn.Module, patterns: Sequence[str]) -> None:
    """Freeze the parameters that match a pattern; a tied parameter may match by any name."""
    named = dict(model.named_parameters())
    for name in select_parameter_names(model, "frozen", patterns):
        named[name].requires_grad_(False)


def select_parameter_names(
    model: nn.Module, setting_name: str, patterns: Sequence[str]
) -> list[str]:
    """Return the names of the model's parameters that match any of the glob patterns.

    A tied parameter may match under any of its names, and is returned under its first name.
    `setting_name`, such as "frozen", is used only in error messages.
    """
    names = map_canonical_names(model)
    return [names[name] for name in match_parameter_names(setting_name, patterns, names, model)]


def map_canonical_names(model: nn.Module) -> dict[str, str]:
    """Map every parameter name to the name under which `named_parameters()` lists that tensor.

    The two names differ only for tied parameters, which are registered under several names.
    """
    first = {id(parameter): name for name, parameter in model.named_parameters()}
    every = model.named_parameters(remove_duplicate=False)
    return {name: first[id(parameter)] for name, parameter in every}


def split_shared_and_personal(
    model: nn.Module, personal_patterns: Sequence[str]
) -> tuple[ParamSpec, ParamSpec]:
    """Return the flat-vector layouts of a model's shared and of its personal trained parameters.

    Raises:
        ValueError: No trained parameter is left to share, or `personal_patterns` matches only
            frozen parameters.
    """
    trained = [name for name, p in model.named_parameters() if p.requires_grad]
    if not trained:
        frozen = next((name for name, _ in model.named_parameters()), None)
        if frozen is None:
            raise ValueError("the model has no parameters; nothing would be trained")
        raise ValueError(
            f"all parameters of the model are frozen ({frozen}, ...) and nothing would be trained;"
            " leave some out of frozen=, or set requires_grad_(True)"
        )
    matched = select_parameter_names(model, "personal", personal_patterns)
    personal_names = set(matched).intersection(trained)
    if matched and not personal_names:
        raise ValueError(
            f"personal={list(personal_patterns)} matches frozen parameters only ({matched[0]},"
            " ...); leave them out of personal, or out of frozen"
        )
    if personal_names == set(trained):
        raise ValueError(
            f"personal={list(personal_patterns)} matches all trained parameters, and clients would"
            " have nothing to exchange; leave some of them out"
        )
    shared_spec = ParamSpec.of(model, lambda name: name not in personal_names)
    personal_spec = ParamSpec.of(model, lambda name: name in personal_names)
    return shared_spec, personal_spec


def set_train_mode(model: nn.Module, eval_modules: Sequence[str]) -> nn.Module:
    """Put the model into train mode, and the modules named `eval_modules` into eval mode."""
    model.train()
    for name in eval_modules:
        model.get_submodule(name).eval()
    return model


@contextmanager
def use_train_mode(model: nn.Module) -> Iterator[None]:
    """Put a model into train mode inside the context; restore each layer's mode afterwards.

    Callers replace parameters inside this context: by convention `train()` clears the values that a
    model has cached in eval mode, and `eval()` may compute them again.
    """
    modes = [(layer, layer.training) for layer in model.modules()]
    was_training = model.training
    model.train()
    yield
    model.train(was_training)
    for layer, training in modes:
        layer.training = training


def has_custom_train_method(model: nn.Module) -> bool:
    """Return whether any layer overrides `nn.Module.train`."""
    return any(type(layer).train is not nn.Module.train for layer in model.modules())


def has_only_builtin_layers(model: nn.Module) -> bool:
    """Return whether all layers come from torch or fedlocal, and so cache nothing between calls.

    A layer with a forward hook or a replaced `forward` does not count as built in.
    """
    return all(
        type(layer).__module__.startswith(("torch.nn.modules.", "fedlocal.models."))
        and "forward" not in vars(layer)
        and not has_forward_hook(layer)
        for layer in model.modules()
    )


class Uncompiled(nn.Module):
    """Replacement for a `torch.compile` wrapper that runs the wrapped module eagerly.

    It keeps the prefix `_orig_mod` in parameter names, and forwards attribute access to the wrapped
    module.
    """

    def __init__(self, inside: nn.Module) -> None:
        super().__init__()
        self.add_module(ORIGINAL_MODULE_ATTRIBUTE, inside)
        self.training = inside.training

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Call the module inside."""
        return getattr(self, ORIGINAL_MODULE_ATTRIBUTE)(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        if name == ORIGINAL_MODULE_ATTRIBUTE or name.startswith("__"):
            return super().__getattr__(name)
        return getattr(super().__getattr__(ORIGINAL_MODULE_ATTRIBUTE), name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name == ORIGINAL_MODULE_ATTRIBUTE or name in vars(self):
            super().__setattr__(name, value)
        else:
            setattr(getattr(self, ORIGINAL_MODULE_ATTRIBUTE), name, value)


def unwrap_compiled(model: nn.Module) -> nn.Module:
    """Remove `torch.compile` from a model and its submodules, which are replaced in place."""
    # Not `named_children`, which yields a module only once if it is registered twice.
    for name, child in [*model.named_modules(remove_duplicate=False)]:
        if name and "." not in name and (plain := unwrap_compiled(child)) is not child:
            model.add_module(name, plain)
    return Uncompiled(getattr(model, ORIGINAL_MODULE_ATTRIBUTE)) if is_compiled(model) else model


def is_compiled(module: nn.Module) -> bool:
    """Return whether a module is the wrapper that `torch.compile` returns.

    The class is recognized by its name, because importing it takes seconds.
    """
    return type(module).__name__ == "OptimizedModule" and hasattr(module, ORIGINAL_MODULE_ATTRIBUTE)


def disable_hub_kernels(model: nn.Module) -> nn.Module:
    """Stop Transformers models from using kernels from the Hugging Face Hub; return `model`.

    From version 5.27 a loaded model does so by default, for its present device, at each change
    between `train()` and `eval()`. Such kernels are made neither for `torch.vmap` nor for tracing.
    """
    modules: list[Any] = [*model.modules()]
    for module in modules:
        base_modules = {base.__module__ for base in type(module).__mro__}
        # A wrapper may forward reads of the attribute to the inner model, but not assignments.
        if "transformers.modeling_utils" in base_modules and getattr(module, "use_kernels", False):
            module.use_kernels = False
    return model
