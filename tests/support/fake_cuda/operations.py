"""The reads, writes and work of an operation."""

from functools import cache
from types import SimpleNamespace

import torch
from torch import Tensor

# These read only as much of their first argument as they return.
GATHERING = {"index", "index_select", "gather", "embedding"}
# Types of arguments that contain no tensor.
PLAIN = {int, float, bool, type(None)}


def map_nested(function, value, kind=Tensor):
    if isinstance(value, kind):
        return function(value)
    if isinstance(value, (list, tuple)):
        return [one if type(one) in PLAIN else map_nested(function, one, kind) for one in value]
    if isinstance(value, dict):
        return {key: map_nested(function, one, kind) for key, one in value.items()}
    return value


def list_tensors(value):
    if isinstance(value, Tensor):
        return [value]
    found = []
    map_nested(found.append, value)
    return found


@cache
def describe_operation(operation):
    """Return the facts of an operation's schema, which torch converts anew at every access."""
    arguments = enumerate(operation._schema.arguments)
    name = operation.overloadpacket.__name__
    return SimpleNamespace(
        name=name,
        written=[(position, one.name) for position, one in arguments if one.is_write],
        has_kernel=not (
            operation.is_view or name.startswith(("empty", "new_empty", "_unsafe_view"))
        ),
        is_view=operation.is_view,
        is_pointwise=torch.Tag.pointwise in operation.tags,
        is_random=torch.Tag.nondeterministic_seeded in operation.tags,
        is_inplace_view=torch.Tag.inplace_view in operation.tags,
    )


def list_written(operation, given, named):
    """Return the tensors that an operation writes to."""
    if not (written := describe_operation(operation).written):
        return []
    return list_tensors([given[i] if i < len(given) else named.get(name) for i, name in written])


def list_accessed(operation, given, named, result):
    """Return the tensors that a kernel reads and those that it writes, whichever its indices."""
    name = describe_operation(operation).name
    skips_first = name == "copy_" or name.startswith("new_") or name.endswith("_like")
    written = list_written(operation, given, named) + list_tensors(result)
    # The schema does not declare that training writes the running statistics.
    if name == "native_batch_norm" and given[5]:
        written += list_tensors(given[3:5])
    return list_tensors([*given[skips_first:], *named.values()]), written


def count_work(count, operation, given, named, result):
    """Add the kernels of an operation, and the bytes that they read and write, to a counter."""
    facts = describe_operation(operation)
    if not facts.has_kernel:
        return
    name = facts.name
    written = list_written(operation, given, named) or list_tensors(result)
    # `new_zeros` and the like read only the dtype and device of their first argument.
    skips_first = name in {"copy_", *GATHERING} or name.startswith("new_")
    read = list_tensors(given[1:] if skips_first else given)
    moved = [*read, *written, *(written if name in GATHERING else ())]
    # On cuDNN torch adds a bias, and sums its gradient, in a further kernel (Convolution.cpp).
    bias = []
    if name == "convolution" and given[2] is not None:
        bias = [result, result]
    elif name == "convolution_backward" and given[-1][2]:
        bias = [given[0]]
    count["kernels"] += 1 + bool(bias)
    count["bytes"] += sum(min(t.nbytes, t.untyped_storage().nbytes()) for t in moved + bias)
