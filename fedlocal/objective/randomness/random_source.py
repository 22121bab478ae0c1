"""Choose between keyed random functions and torch's seeded generators."""

from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple

from torch import Tensor

from fedlocal.objective.randomness.keyed_random import KeyedRandomMode
from fedlocal.objective.randomness.seeded_random import use_seeded_global_generators
from fedlocal.objective.steps.trimming import Trimming
from fedlocal.vectors.trees import Tree, is_absent


class Randomness(NamedTuple):
    """The modes in which a model or its loss draws random numbers.

    Attributes:
        in_train: Whether random numbers are drawn in train mode, as by dropout.
        in_eval: Whether random numbers are drawn in eval mode.
    """

    in_train: bool
    in_eval: bool


def make_seeded_random_context(
    key: Tree, inputs: Tensor | None, global_rng_function: str, trimming: Trimming | None
) -> AbstractContextManager[object]:
    """Return a context manager in which a model's random numbers depend only on `key`.

    Args:
        key: The seed, a scalar int64 tensor; with (), the context manager does nothing.
        inputs: The model's inputs if trailing padding may have been trimmed from them, else None.
            Trimmed inputs get the same random numbers as untrimmed ones.
        global_rng_function: Name of a random function in the model that needs torch's global
            generators, or "". If it is set, these generators are seeded; otherwise torch's random
            functions are replaced.
        trimming: Lengths to which padded sequences are trimmed; None for no trimming.
    """
    if is_absent(key):
        return nullcontext()
    if trimming is None or inputs is None or inputs.shape[1] not in trimming.lengths:
        return use_seeded_global_generators(key) if global_rng_function else KeyedRandomMode(key)
    return KeyedRandomMode(key, (inputs.shape[1], trimming.context))
