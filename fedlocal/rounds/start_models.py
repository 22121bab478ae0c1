"""The models from which the clients of a round start."""

from typing import cast

import numpy as np
from torch import Tensor

from fedlocal.rounds.run_state import select_global_models
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.lazy_rows import LazyRows


def build_start_models(
    sim: Simulation, anchor: Tensor, rows: Tensor, members: IntArray, round_index: int, lazy: bool
) -> Tensor:
    """Return the models that members begin a round with, [S, P].

    Args:
        sim: The run.
        anchor: The server's models, [A, P].
        rows: Row of `anchor` that each member receives, [S].
        members: Their ids, [S].
        round_index: Index of the round.
        lazy: Whether models that differ between members are `LazyRows`.
    """

    def build_rows(places: IntArray | slice) -> Tensor:
        return sim.compute_start_models(
            select_global_models(anchor, rows[places]), members[places], round_index
        )

    if lazy and len(anchor) > 1:
        return cast(Tensor, LazyRows(np.arange(len(members)), build_rows))
    return build_rows(slice(None))
