"""Choose between keyed random functions and torch's seeded generators."""

from contextlib import AbstractContextManager, nullcontext

from torch import Tensor

from fedlocal.objective.randomness.keyed_random import Keyed
from fedlocal.objective.randomness.seeded_random import seed_generators
from fedlocal.objective.steps.trimming import Trimming
from fedlocal.vectors.trees import Tree, is_absent


def select_random_source(
    key: Tree, inputs: Tensor | None, unkeyed: str, trimming: Trimming | None
) -> AbstractContextManager[object]:
    """Return a context manager that derives random numbers from a key.

    Args:
        key: int64, []; with (), the context manager does nothing.
        inputs: The model's inputs, if they may be trimmed. Trimmed inputs get the random numbers
            of the untrimmed batch.
        unkeyed: See `Objective.unkeyed`.
        trimming: See `Objective.trimming`.
    """
    if is_absent(key):
        return nullcontext()
    if trimming is None or inputs is None or inputs.shape[1] not in trimming.lengths:
        return seed_generators(key) if unkeyed else Keyed(key)
    return Keyed(key, (inputs.shape[1], trimming.context))
