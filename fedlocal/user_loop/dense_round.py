"""The exchange and the server's step of an elementwise method that reads only sums of updates.

The result has the bits of a round of `runtime=distributed`. But a bucket sends only its sums, and
the host reads nothing from the device that an earlier bucket of the round has read.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import count
from typing import cast

import numpy as np
import torch
from torch import Tensor

from fedlocal.rounds.messages.summed import SummedMessages
from fedlocal.rounds.round_info import build_round_info
from fedlocal.rounds.run_state import RoundPlan, RunState, ServerState, Upload
from fedlocal.rounds.server import run_server_round
from fedlocal.rounds.sum_readers import list_sum_weights
from fedlocal.slots import Round
from fedlocal.user_loop.agreement import CommonRound
from fedlocal.user_loop.bucket_setup import BucketSetup
from fedlocal.user_loop.host_copies import copy_to_device
from fedlocal.vectors.running_sums import RunningSums, are_proportional, drop_proportional_weights
from fedlocal.vectors.trees import is_present, leaves, tree_map


class DenseRound:
    """The values of a round that all of its buckets share.

    Attributes:
        uniform: Equal weights of the workers, [K].
    """

    def __init__(
        self, setup: BucketSetup, state: RunState, plan: RoundPlan, common: CommonRound
    ) -> None:
        """Compute the values from the constants and the state of any bucket."""
        self._info = _build_info(setup, state, plan, common)
        self._proximal_length = common.proximal_length
        self._workers = torch.arange(len(plan.members), device=setup.start.device)
        self.uniform = torch.full_like(self._info.weights, 1 / len(plan.members))
        # The weights of the sums, for a bucket with the model's buffers and for one without.
        self._sum_weights: dict[bool, list[Tensor]] = {}
        # The tensors are kept, so that no others get their ids.
        self._compared: dict[tuple[int, int], tuple[bool, Tensor, Tensor]] = {}
        # The server asks the same questions of each bucket's sums. These are the answers, by
        # whether the bucket has buffers and by the position of the sums in the upload.
        self._answers = defaultdict[tuple[bool, int], list[bool]](list)

    def start_exchange(
        self, setup: BucketSetup, server: ServerState, upload: Upload, noise: Tensor
    ) -> Callable[[], ServerState]:
        """Start to sum an upload [1, ...]; the result waits, and takes the server's step."""
        ranks = setup.population.ranks
        weights = self._list_sum_weights(setup, server)
        own = self._workers[ranks.rank : ranks.rank + 1]
        positions = count()

        def add_rows(rows: Tensor) -> RunningSums:
            answers = self._answers[is_present(server.buffers), next(positions)]
            sums = _SharedSums(weights, self, answers)
            # An elementwise method reads no norms.
            sums.add(own, rows, self.uniform.new_zeros(1))
            return sums

        changes = setup.strategy.uplink.decode_rows(upload.message, noise, len(setup.start))
        vectors = tree_map(add_rows, (changes, upload.inner, upload.correction, upload.buffers))
        # The sums replace the upload's vectors, which are freed during the transfer.
        upload = upload._replace(message=(), inner=(), correction=(), buffers=())
        all_sums = cast(list[RunningSums], [*leaves(vectors)])
        # The sums that the server read last time travel now, and any other one when it is read.
        previous = setup.population.previous_sums
        for sums, indices in zip(all_sums, previous.read_indices, strict=False):
            sums.start_all_reduce(ranks.start_sum, indices)
        previous.read_indices = [sums.read_indices for sums in all_sums]

        def take_step() -> ServerState:
            for sums in all_sums:
                sums.all_reduce(sums.lengths, ranks.all_reduce_sum)
            changes, inner, correction, buffers = vectors
            message = SummedMessages(changes, np.zeros_like(setup.clients), self._workers >= 0)
            uploads = upload._replace(
                message=message, inner=inner, correction=correction, buffers=buffers
            )
            return self._take_server_step(setup, server, uploads)

        return take_step

    def are_proportional(self, a: Tensor, b: Tensor) -> bool:
        """Compare two vectors of weights, which waits for the device only the first time."""
        key = id(a), id(b)
        if key not in self._compared:
            self._compared[key] = a is b or are_proportional(a, b), a, b
        return self._compared[key][0]

    def _list_sum_weights(self, setup: BucketSetup, server: ServerState) -> list[Tensor]:
        key = is_present(server.buffers)
        if key not in self._sum_weights:
            weights = list_sum_weights(setup.strategy, server, self._workers, self._info)
            self._sum_weights[key] = drop_proportional_weights(weights, self.are_proportional)
        return self._sum_weights[key]

    def _take_server_step(
        self, setup: BucketSetup, server: ServerState, uploads: Upload
    ) -> ServerState:
        size = len(self._workers)
        info = self._info._replace(
            read=server.anchor.expand(size, -1),
            lengths=torch.full_like(self._info.steps, self._proximal_length),
        )
        no_noise = setup.start.new_zeros(size, 0)
        return run_server_round(
            setup.strategy, server, uploads, self._workers, no_noise, no_noise[:1], info
        )[0]


class _SharedSums(RunningSums):
    """Sums that find the one with given weights through the comparisons of their round."""

    def __init__(self, weights: Sequence[Tensor], shared: DenseRound, answers: list[bool]) -> None:
        super().__init__(weights)
        self._weights = weights
        self._shared = shared
        self._answers = answers
        self._questions = count()

    def mean(self, dim: int) -> Tensor:
        assert dim == 0, "only sums over the rows are kept"
        return self.weighted(self._shared.uniform)

    def _has_weights(self, index: int, weights: Tensor) -> bool:
        question = next(self._questions)
        if question == len(self._answers):
            self._answers.append(self._shared.are_proportional(weights, self._weights[index]))
        return self._answers[question]


def _build_info(setup: BucketSetup, state: RunState, plan: RoundPlan, common: CommonRound) -> Round:
    """Build a round's weights, steps and rates on the CPU, and queue their copies to the device."""
    like = torch.zeros(1, dtype=setup.start.dtype, device="cpu")
    on_cpu = replace(setup, start=like)
    on_cpu.set_round(common.rates, ())
    state = state._replace(server=state.server._replace(anchor=like[None]))
    info = build_round_info(on_cpu, state, plan, plan.members)
    device = setup.start.device
    tensors = {name: one for name, one in info._asdict().items() if torch.is_tensor(one)}
    return info._replace(**{name: copy_to_device(one, device) for name, one in tensors.items()})
