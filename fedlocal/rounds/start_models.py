"""The models from which the clients of a round start."""

from typing import cast

import numpy as np
from torch import Tensor

from fedlocal.rounds.round_setup import RoundSetup
from fedlocal.rounds.run_state import select_global_models
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.lazy_rows import LazyRows


def build_start_models(
    sim: RoundSetup,
    global_models: Tensor,
    model_indices: Tensor,
    members: IntArray,
    round_index: int,
    lazy: bool,
) -> Tensor:
    """Return the models from which S clients begin their local steps, [S, P].

    Each is the global model that the client receives, unless the strategy's rule for adapters
    modifies it.

    Args:
        sim: The run.
        global_models: The server's global models, [A, P].
        model_indices: Row of `global_models` that each client receives, [S].
        members: Ids of the clients, [S].
        round_index: Index of the round.
        lazy: Whether to return `LazyRows`, which builds rows on access, if there are several global
            models.
    """

    def build_rows(places: IntArray | slice) -> Tensor:
        return sim.compute_start_models(
            select_global_models(global_models, model_indices[places]), members[places], round_index
        )

    if lazy and len(global_models) > 1:
        return cast(Tensor, LazyRows(np.arange(len(members)), build_rows))
    return build_rows(slice(None))
