"""One rank's part of a worker: the rounds of all buckets, on the user's model and optimizer."""

from collections import deque
from collections.abc import Callable
from dataclasses import replace

import torch
from torch import Tensor

from fedlocal.rounds.ranks.flags import RoundFlags
from fedlocal.rounds.ranks.population import RankPopulation
from fedlocal.slots.correction.base import NoCorrection
from fedlocal.slots.strategy import Strategy, check_compressor_formats, check_uplink_density
from fedlocal.user_loop.agreement import CommonRound
from fedlocal.user_loop.bucket import Bucket
from fedlocal.user_loop.bucket_setup import BucketSetup
from fedlocal.user_loop.buffers import ChangingBuffers
from fedlocal.user_loop.groups import WorkerGroups, broadcast_from_first
from fedlocal.user_loop.model import UserModel
from fedlocal.user_loop.optimizer import UserOptimizer
from fedlocal.user_loop.slices import slice_parameters
from fedlocal.user_loop.step_hook import get_dense_gradient
from fedlocal.user_loop.strategy_checks import find_whole_model_component
from fedlocal.utils.arrays import FloatArray
from fedlocal.vectors.trees import Tree, is_present

# One bucket is encoded while the previous one travels. More would add memory.
_BUCKETS_IN_FLIGHT = 2


class Worker:
    """Applies a strategy to this rank's model. It counts no steps, and checks no other rank.

    Attributes:
        model: The user's model.
        optimizer: The user's optimizer.
        groups: The process groups.
        buffers: The buffers that rounds average; the first bucket carries them.
        buckets: One bucket for the whole model, or several if the strategy is elementwise.
    """

    def __init__(
        self,
        model: UserModel,
        optimizer: UserOptimizer,
        strategy: Strategy,
        groups: WorkerGroups,
        examples: FloatArray,
        seed: int,
    ) -> None:
        """Begin the first round; `examples` holds each worker's number of examples."""
        self.model = model
        self.optimizer = optimizer
        self.groups = groups
        self.buffers = ChangingBuffers(model)
        self.buckets: list[Bucket] = []
        self._is_corrected = type(strategy.correction) is not NoCorrection
        strategy = replace(strategy, inner=optimizer.stand_in)
        self._is_elementwise = find_whole_model_component(strategy) is None
        for slices in slice_parameters(model, self._is_elementwise):
            population = RankPopulation(
                ranks=groups.workers, threads=groups.threads, flags=RoundFlags()
            )
            setup = BucketSetup(strategy.bind(slices.spec), slices.like, seed, population, examples)
            setup.strategy.mixing.check_cohort(len(examples), 0)
            check_compressor_formats(setup.strategy, slices.like)
            check_uplink_density(setup.strategy, slices.like)
            self.buckets.append(Bucket(setup, slices, model.trained, optimizer))

    def compute_corrected_gradients(self) -> list[tuple[Tensor, Tensor]]:
        """Return the parameters with their corrected gradients; none without a correction.

        A parameter that this step has not used has a gradient of zero, and is corrected too.
        """
        if not self._is_corrected:
            return []
        trained = {name: p for name, p in self.model.trained.items() if p.requires_grad}
        optional = {name: get_dense_gradient(name, p) for name, p in trained.items()}
        gradients = {name: one for name, one in optional.items() if one is not None}
        corrected = {name: torch.empty_like(p) for name, p in trained.items()}
        (optimizer,) = self.optimizer.wrapped
        lr = float(optimizer.param_groups[0]["lr"])
        # A fused optimizer gets scaled gradients from a GradScaler, and divides them itself.
        scale = getattr(optimizer, "grad_scale", None)
        for bucket in self.buckets:
            gradient = bucket.slices.read(gradients)
            if scale is None:
                direction = bucket.correct_gradient(gradient, lr)
            else:
                direction = scale * bucket.correct_gradient(gradient / scale, lr)
            bucket.slices.write(corrected, direction)
        return [(trained[name], gradient) for name, gradient in corrected.items()]

    def send_early(self) -> None:
        """Start the transfers that overlap with the local steps of a new round."""
        for bucket in self.buckets:
            bucket.send_early()

    def end_round(self, common: CommonRound) -> Tensor | None:
        """Exchange the updates, and begin the next round.

        Returns:
            The workers' mean loss; it may be None if the strategy does not read it.
        """
        self.optimizer.stand_in.gains[:] = common.gains.tolist()
        self.buffers.add_changes(common.buffer_changes)
        self.model.reshard()
        first = self.buckets[0]
        buffers = self._read_buffers(like=first.slices.like)
        dense = first.prepare_dense_round(common) if self._is_elementwise else None
        in_flight = deque[Callable[[], Tensor | None]]()
        losses: list[Tensor | None] = []
        for bucket in self.buckets:
            own_buffers = buffers if bucket is first else ()
            in_flight.append(bucket.start_exchange(common, own_buffers, dense))
            if len(in_flight) == _BUCKETS_IN_FLIGHT:
                losses.append(in_flight.popleft()())
        losses += [finish_round() for finish_round in in_flight]
        self.buffers.write_mean(first.server.buffers)
        self.optimizer.begin_round()
        return losses[0]

    def write_global_model(self) -> None:
        """Write the global model of the last completed round into the user's model."""
        self.model.reshard()
        for bucket in self.buckets:
            bucket.slices.write(self.model.trained, bucket.compute_global_model())
        self.buffers.write_global_values()

    def _read_buffers(self, like: Tensor) -> Tree:
        """Return the buffers of the worker's first rank, which count for the worker as in DDP."""
        buffers = self.buffers.read(like)
        if self.model.is_sharded and is_present(buffers):
            device = self.groups.workers.exchange_device
            return broadcast_from_first(buffers, self.groups.inside, device)
        # Without shards, only the first rank sends anyway.
        return buffers
