"""Summarize a site's input values for the site's operator. The summary never leaves the site."""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from math import inf
from time import monotonic
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.lazy.inputs import CollatedInputs, StreamedInputs
from fedlocal.data.lazy.structures import iterate_leaf_values
from fedlocal.data.loaders.nodes.site_function import read_example_as_batch

# Loaded inputs with up to this many values are summarized exactly, and all others by a sample.
_MAX_EXACT_VALUES = 1 << 24
_SAMPLE_SIZE = 256
_SAMPLE_SECONDS = 5.0
# Tensors of a structured batch that are shown.
_MAX_SHOWN_TENSORS = 8


@dataclass
class _TensorSummary:
    """Running statistics of one input tensor over several batches.

    Attributes:
        shapes: The tensor's shape in each batch.
        low: The smallest finite value.
        high: The largest finite value.
        total: The sum of the finite values.
        count: The number of finite values.
    """

    shapes: list[list[int]] = field(default_factory=list)
    low: float = inf
    high: float = -inf
    total: float = 0.0
    count: int = 0

    def add(self, batch: Tensor) -> None:
        """Update the statistics with the tensor of one batch."""
        self.shapes.append([*batch.shape])
        values = batch.detach().cpu().double().numpy()
        is_finite = np.isfinite(values)
        self.low = values.min(initial=self.low, where=is_finite)
        self.high = values.max(initial=self.high, where=is_finite)
        self.total += values.sum(where=is_finite)
        self.count += int(is_finite.sum())

    def describe_shape(self) -> str:
        smallest = min(self.shapes)
        largest = max(self.shapes)
        return str(smallest) if smallest == largest else f"{smallest} to {largest}"

    def describe_values(self) -> str:
        if not self.count:
            return "without finite values"
        return f"from {self.low:.4g} to {self.high:.4g} with mean {self.total / self.count:.4g}"


def format_input_statistics(x: Tensor) -> str:
    """Return one line with the minimum, maximum and mean of a site's inputs, for its operator.

    Large or lazily read inputs are sampled. If an example has several tensors, as in a dict, each
    tensor is described separately.
    """
    summaries = defaultdict[int, _TensorSummary](_TensorSummary)
    count = 0
    for size, batch in _iterate_sample_batches(x):
        count += size
        tensors = (one for one in iterate_leaf_values(batch) if isinstance(one, Tensor))
        dense = (one for one in tensors if one.layout == torch.strided and not one.is_nested)
        real = [one for one in dense if not one.is_complex()]
        for place, tensor in enumerate(real[:_MAX_SHOWN_TENSORS]):
            summaries[place].add(tensor)
    sample = f" (sample of {count})" if count < len(x) else ""
    if not isinstance(x, CollatedInputs):
        return f"inputs {summaries[0].describe_values()}{sample}"
    parts = [f"{one.describe_shape()} {one.describe_values()}" for one in summaries.values()]
    return f"the smallest batches hold {', and '.join(parts) or 'no dense tensor'}{sample}"


def _iterate_sample_batches(x: Tensor) -> Iterator[tuple[int, Any]]:
    """Yield (number of examples, batch) for the inputs from which summary statistics are computed.

    A small in-memory tensor is yielded whole. Otherwise up to 256 random examples are yielded one
    at a time, for about five seconds at most.
    """
    if not isinstance(x, StreamedInputs) and x.numel() <= _MAX_EXACT_VALUES:
        yield len(x), x
        return
    deadline = monotonic() + _SAMPLE_SECONDS
    # The rows may be sorted by class, and the deadline may end the sample early.
    rows = np.random.default_rng(0).choice(len(x), min(len(x), _SAMPLE_SIZE), replace=False)
    for row in rows.tolist():
        if isinstance(x, CollatedInputs):
            yield 1, read_example_as_batch(x.stream.examples, int(x.rows[row]))
        else:
            yield 1, x[row : row + 1]
        if monotonic() > deadline:
            return
