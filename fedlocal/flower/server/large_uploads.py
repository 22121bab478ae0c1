"""Add up large uploads one at a time, so that the server's memory does not grow with the sites.

The rounding of a sum depends on its order and on who has answered. To get the bits of a simulation,
uploads wait in temporary files until the round's members are known.
"""

import gc
from pathlib import Path

import numpy as np

from fedlocal.flower.server.round_requests import PayloadReader
from fedlocal.rounds.cohorts.client_table import concatenate_on_disk
from fedlocal.rounds.cohorts.memory_needs import list_individual_update_readers
from fedlocal.rounds.cohorts.streaming import UploadSums
from fedlocal.rounds.extensions.base import has_synchronous_rounds
from fedlocal.rounds.interfaces import argsort_by_most_steps
from fedlocal.rounds.messages.formats import draw_compression_randomness
from fedlocal.rounds.run_state import Answers, RoundPlan, RunState, Upload
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.machine.memory import LARGEST_BLOCK_BYTES, release_freed_memory
from fedlocal.vectors.rng import Purpose
from fedlocal.vectors.running_sums import count_rows_per_block, is_too_large_to_stack
from fedlocal.vectors.trees import expand, stack, take, tree_map


def should_sum_incrementally(sim: Simulation, num_uploads: int) -> bool:
    """Return whether to add up a round's client uploads one at a time, to save server memory.

    This is done if `num_uploads` model updates are too large to stack in one tensor, and the run
    can work with their sums alone.
    """
    return (
        is_too_large_to_stack(num_uploads, len(sim.start))
        and has_synchronous_rounds(sim)
        and not sim.once(list_individual_update_readers)
    )


def create_offloading_decoder(
    sim: Simulation, decode: PayloadReader, folder: Path | None
) -> PayloadReader:
    """Wrap the upload decoder `decode` so that it moves each decoded upload to a temporary file.

    This bounds the server's memory while it waits for other sites. `decode` is returned unchanged
    if the model is small, or if there is no `folder` for the files.
    """
    if folder is None or count_rows_per_block(len(sim.start)) > 1:
        return decode

    def read_and_spill(client: int, data: bytes) -> Upload:
        if len(data) > LARGEST_BLOCK_BYTES:
            # The chunks of the download are still in reference cycles.
            gc.collect()
            release_freed_memory()
        upload = decode(client, data)
        try:
            return take(concatenate_on_disk(iter([expand(upload, 1)]), 1, folder), 0)
        except OSError:
            # If the disk is full, the upload stays in memory.
            return upload

    return read_and_spill


def sum_uploads_incrementally(
    sim: Simulation,
    state: RunState,
    plan: RoundPlan,
    uploads: dict[int, Upload],
    reached_clients: IntArray,
) -> Answers:
    """Add up the clients' uploads one at a time, and return the round's `Answers` with the sums.

    This replaces stacking the uploads when they are too large for that.

    Each upload is removed from `uploads` to free its memory. `reached_clients` lists the clients
    that have received the broadcast.
    """
    members = plan.members[np.isin(plan.members, [*uploads])]
    like = sim.start
    choice = tree_map(lambda t: t.to(like.device), stack([uploads[k].choice for k in members]))
    sums = UploadSums(sim, state, plan, members, choice)
    for positions in argsort_by_most_steps(plan.steps_of(members))[:, None]:
        ids = members[positions]
        upload = tree_map(lambda t: t.to(like.device)[None], uploads.pop(ids[0]))
        noise = draw_compression_randomness(
            sim.strategy.uplink, Purpose.UPLINK, ids, plan.round_index, sim.seed, like
        )
        sums.put(positions, (upload, noise))
    return Answers(members, reached_clients, *sums.build_summed_upload())
