"""Replace torch's CUDA kernels in this process."""

import re
import warnings
from collections.abc import Iterator

import torch
from torch._ops import OpOverload

from tests.support.host_cuda.graphs import patch_graphs
from tests.support.host_cuda.kernel import Kernel

# These operators launch no kernel, or are called only by a replaced operator.
UNCHANGED = re.compile(
    "empty|resize|set_|is_set_to|record_stream|_local_scalar|_fused_sdp_choice|_use_cudnn|is_pinned"
    "|_cudnn_rnn_flatten|_efficientzero|_efficient_attention|_flash_attention|_resize|_nested"
)
# The replacements last as long as this object.
_library = torch.library.Library("aten", "IMPL")


def install_kernels() -> None:
    warnings.filterwarnings("ignore", "Can't initialize NVML")
    # Torch warns of an overridden kernel.
    with warnings.catch_warnings(action="ignore"):
        for operator in _find_operators():
            _library.impl(operator, Kernel(operator), "CUDA", with_keyset=True, allow_override=True)
    patch_graphs()


def _find_operators() -> Iterator[OpOverload]:
    registered = torch._C._dispatch_get_registrations_for_dispatch_key("CUDA")
    for full_name in sorted({*registered, "aten::copy_", "aten::convolution"}):
        namespace, _, short_name = full_name.partition("::")
        name, _, overload = short_name.partition(".")
        if namespace == "aten" and not UNCHANGED.match(name):
            operator = getattr(getattr(torch.ops.aten, name), overload or "default")
            if not operator.is_view:
                yield operator
