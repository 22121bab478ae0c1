"""Find the parameters that a model passes directly to kernels that need aligned memory.

Parameters are views at any offset of a flat vector. Most kernels accept that, so only these few
parameters are copied in each call.
"""

import re
from dataclasses import replace
from typing import Any
from weakref import WeakSet

from fedlocal.objective.checks.access_log import find_storage, list_storages
from fedlocal.objective.checks.dry_run import DryRun, copy_model_sharing_frozen
from fedlocal.objective.checks.trial_memory import suppress_errors_except_oom
from fedlocal.utils.torch_private import LightweightDispatchMode

_ALIGNED_KERNELS = re.compile("(flash|efficient|cudnn)_attention|grouped_mm|view_as_complex")


class _AlignedKernelInputLog(LightweightDispatchMode):
    """Dispatch mode that records the storages passed to kernels that need aligned memory."""

    def __init__(self) -> None:
        super().__init__()
        self.read = WeakSet[Any]()

    def __torch_dispatch__(
        self, operation: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        if _ALIGNED_KERNELS.search(operation.__name__):
            self.read.update(list_storages([*args, *kwargs.values()]))
        return operation(*args, **kwargs)


def find_parameters_to_align(dry_run: DryRun) -> set[str]:
    """Return the names of trained parameters that need aligned memory in train or eval mode.

    Parameters are views at arbitrary offsets of a flat vector, which kernels such as flash
    attention do not accept. A copy of the model runs on the batch in `dry_run` to see which
    parameters are passed directly to such kernels.
    """
    model = copy_model_sharing_frozen(dry_run.model)
    kernels = _AlignedKernelInputLog()
    with suppress_errors_except_oom(), kernels:
        replace(dry_run, model=model).run_model_and_loss()
        replace(dry_run, model=model.eval()).run_model_and_loss(needs_gradients=False)
    named = model.named_parameters()
    return {name for name, one in named if one.requires_grad and find_storage(one) in kernels.read}
