"""A worker's rounds on one flat vector: the client's part, the exchange, and the server's step.

Every worker takes the server's step itself, with the same uploads.
"""

from collections.abc import Callable, Mapping
from math import nan
from typing import NoReturn

import numpy as np
import torch
from torch import Tensor

from fedlocal.objective.gradients import Batch
from fedlocal.rounds.client import Client, encode_start_model
from fedlocal.rounds.client_init import init_client
from fedlocal.rounds.cohort import draw_uplink_randomness
from fedlocal.rounds.messages.formats import get_auxiliary_broadcast
from fedlocal.rounds.ranks.exchange import Exchange, choose_rank_exchange
from fedlocal.rounds.ranks.training import choose_population_exchange, create_upload_exchanger
from fedlocal.rounds.ranks.uploads import UploadExchanger
from fedlocal.rounds.run_state import (
    Answers,
    Broadcast,
    ClientState,
    PaddedWork,
    PersonalState,
    RoundPlan,
    RunState,
    ServerState,
    Upload,
    init_server,
)
from fedlocal.rounds.server import build_received_updates
from fedlocal.rounds.synchronous import apply_uploads
from fedlocal.slots import View
from fedlocal.slots.outer.momentum import scale_momentum
from fedlocal.user_loop.agreement import CommonRound
from fedlocal.user_loop.bucket_setup import BucketSetup
from fedlocal.user_loop.dense_round import DenseRound
from fedlocal.user_loop.host_copies import copy_to_device
from fedlocal.user_loop.optimizer import UserOptimizer
from fedlocal.user_loop.requirements import NO_GRADIENTS, SECOND_GRADIENT
from fedlocal.user_loop.slices import Slices
from fedlocal.user_loop.strategy_checks import SIMULATE
from fedlocal.vectors.trees import Tree, expand, is_present, leaves

# This worker's index among the clients that it trains.
_OWN_ROW = np.array([0])


class Bucket:
    """The states of the server and of this worker, for some slices of the model.

    Attributes:
        setup: The constants of the rounds.
        slices: The parts of the parameters in this bucket.
        server: The server's state before the current round.
        client: The worker's state before the current round, without the optimizer's.
    """

    def __init__(
        self,
        setup: BucketSetup,
        slices: Slices,
        parameters: Mapping[str, Tensor],
        optimizer: UserOptimizer,
    ) -> None:
        """Start from the parameters; raise ValueError if a step needs a second gradient."""
        self.setup = setup
        self.slices = slices
        self._parameters = parameters
        self._optimizer = optimizer
        self._strategy = setup.strategy
        self._ranks = setup.population.ranks
        self._client_round = Client(setup.strategy, NO_GRADIENTS)
        x = slices.read(parameters)
        server = init_server(setup.strategy, x, self._ranks.size)
        self.begin_round(0, server, init_client(setup.strategy, x)._replace(inner=()))
        self.correct_gradient(torch.zeros_like(x), lr=1.0)
        slices.write(parameters, self._local.x)

    def begin_round(self, round_index: int, server: ServerState, client: ClientState) -> None:
        """Begin a round from these states, without changing the user's model or optimizer."""
        self._round_index = round_index
        self.server = server
        self.client = client
        worker = self._ranks.rank
        model = server.anchor[worker if len(server.anchor) > 1 else 0]
        self._broadcast = Broadcast(model, *get_auxiliary_broadcast(server, worker))
        (noise,) = draw_uplink_randomness(self.setup, round_index, np.array([worker]))
        self._work = PaddedWork(Batch(torch.zeros(0, 1)), (), model.new_zeros(0), noise)
        self._at_start, self._local = self._client_round.begin(client, self._broadcast, self._work)
        self._early_exchanger: UploadExchanger | None = None
        self._uplink = client.uplink

    def correct_gradient(self, gradient: Tensor, lr: float) -> Tensor:
        """Return the strategy's direction [P] for a gradient at the present parameters."""
        start = self._at_start.start
        view = View(start, self._broadcast.correction, _reject_gradient, start.new_full((), lr))
        x = self.slices.read_trained(self._parameters, start)
        direction = self._strategy.correction.correct(gradient, x, self._at_start.correction, view)
        assert isinstance(direction, Tensor), "a correction with a state of its steps is refused"
        return direction

    def send_early(self) -> None:
        """Start to send a message that is known before the local steps, if there is one."""
        if self._needs_start_model and not self.setup.once(_reads_progress):
            self._send_start_model(steps=nan, lr_sum=nan)

    def prepare_dense_round(self, common: CommonRound) -> DenseRound | None:
        """Return the values that the buckets of a round share, if the server reads only sums."""
        is_summed = self.setup.once(_choose_exchange) == Exchange("sums", overlaps=False)
        if not is_summed or len(self.server.anchor) > 1 or self._strategy.period.column is not None:
            return None
        plan = self._plan_round(len(common.rates))
        return DenseRound(self.setup, self._build_run_state(), plan, common)

    def start_exchange(
        self, common: CommonRound, buffers: Tree, dense: DenseRound | None
    ) -> Callable[[], Tensor | None]:
        """Encode the worker's update, and start its transfer.

        Args:
            common: The values of the round that is ending.
            buffers: The model's buffers [B] that this bucket averages; () for none.
            dense: The shared values of the round, if the method is elementwise and reads only sums.

        Returns:
            A function that waits for the transfer, takes the server's step, begins the next round,
            and returns the workers' mean loss, unless the round is `dense`.
        """
        self.server = self.server._replace(buffers=buffers)
        if self._needs_start_model:
            self._send_start_model(len(common.rates), common.rates.sum())
        client, trained = self._end_local_steps(common, buffers)
        if dense is None:
            return self._start_any_exchange(common, client, trained)
        take_step = dense.start_exchange(self.setup, self.server, *trained)
        return lambda: self._begin_next_round(take_step(), client)

    def scale_momentum(self, factor: float) -> None:
        """Multiply the server's momentum by a factor, without changing the global model."""
        mixing = self._strategy.mixing
        before = self.server
        outer, state = scale_momentum((before.outer, before.mixing), factor)
        self.server = before._replace(outer=outer, mixing=state)
        # FedACG's clients start from the global model plus a step of its momentum.
        old, new = (mixing.consensus(one, before.anchor) for one in (before.mixing, state))
        if old is not None and new is not None:
            self.server = self.server._replace(anchor=before.anchor + (old - new))

    def _start_any_exchange(
        self, common: CommonRound, client: ClientState, trained: tuple[Upload, Tensor]
    ) -> Callable[[], Tensor]:
        self.setup.set_round(common.rates, self.server.buffers)
        plan = self._plan_round(len(common.rates))
        exchanger = self._early_exchanger or self._create_exchanger(plan)
        exchanger.put(_OWN_ROW, trained)
        receive_uploads = exchanger.start_receiving()

        def finish_round() -> Tensor:
            answers = Answers(plan.members, plan.members, *receive_uploads())
            state = self._build_run_state()
            received = build_received_updates(self.setup, state, plan, answers)
            assert received is not None
            # A rule would otherwise derive these from the strategy's momentum, not from the user's.
            lengths = torch.full_like(received.info.steps, common.proximal_length)
            received = received._replace(info=received.info._replace(lengths=lengths))
            self._begin_next_round(apply_uploads(self.setup, state, received, None).server, client)
            return received.uploads.loss @ received.info.weights

        return finish_round

    @property
    def needs_all_workers(self) -> bool:
        """Whether the global model is the mean of models that only the workers hold."""
        consensus = self._strategy.mixing.consensus(self.server.mixing, self.server.anchor)
        return consensus is None and is_present(self.client.mixing)

    def compute_global_model(self) -> Tensor:
        """Return the model [P] that `simulate` evaluates after the last completed round."""
        if self.needs_all_workers:
            return self._ranks.all_reduce_sum(self._at_start.start.clone()) / self._ranks.size
        consensus = self._strategy.mixing.consensus(self.server.mixing, self.server.anchor)
        return self.server.anchor.mean(0) if consensus is None else consensus

    @property
    def _needs_start_model(self) -> bool:
        overlaps = self.setup.once(choose_population_exchange).overlaps
        return overlaps and self._early_exchanger is None

    def _begin_next_round(self, server: ServerState, client: ClientState) -> None:
        self.begin_round(self._round_index + 1, server, client)
        self.slices.write(self._parameters, self._local.x)
        for key, mean in zip(self._optimizer.stand_in.averaged, self.server.inner, strict=True):
            self.slices.write(self._optimizer.collect_state(key), mean)

    def _send_start_model(self, steps: float, lr_sum: float) -> None:
        noise = self._work.noise
        progress = self.setup.start.new_tensor(steps), self.setup.start.new_tensor(lr_sum)
        early = encode_start_model(self._strategy, self.client, self._broadcast, progress, noise)
        self._uplink = early
        # All workers take the same steps, so these do not change the proportions of the weights.
        self.setup.set_round(np.ones(1), self.server.buffers)
        self._early_exchanger = self._create_exchanger(self._plan_round(1))
        self._early_exchanger.put_messages(_OWN_ROW, *expand((early.message, noise), 1))
        self._early_exchanger.send_messages()

    def _end_local_steps(
        self, common: CommonRound, buffers: Tree
    ) -> tuple[ClientState, tuple[Upload, Tensor]]:
        """Return the worker's next state, and its upload and the noise of that, each [1, ...]."""
        like = self.setup.start
        rates = torch.tensor(common.rates, dtype=like.dtype, device="cpu")
        work = self._work._replace(rates=copy_to_device(rates, like.device))
        optimizer_state = map(self._optimizer.collect_state, self._optimizer.stand_in.averaged)
        local = self._local._replace(
            x=self.slices.read_trained(self._parameters, self._at_start.start),
            inner=tuple(map(self.slices.read, optimizer_state)),
            loss_sum=like.new_full((), common.loss_sum),
            step_sum=work.rates.sum(),
            personal=PersonalState(buffers=buffers),
        )
        before = self.client._replace(uplink=self._uplink)
        control = self._broadcast.correction
        client, upload = self._client_round.end(before, self._at_start, local, control, work)
        return client._replace(inner=()), expand((upload, work.noise), 1)

    def _plan_round(self, steps: int) -> RoundPlan:
        workers = self.setup.clients
        return RoundPlan(
            round_index=self._round_index,
            first_step=0,
            invited=workers,
            members=workers,
            steps=np.full(len(workers), steps),
            current=np.ones(len(workers), dtype=bool),
        )

    def _create_exchanger(self, plan: RoundPlan) -> UploadExchanger:
        shares = self._ranks.partition_clients(plan.members)
        state = self._build_run_state()
        return create_upload_exchanger(self.setup, self.setup.population, state, plan, shares, ())

    def _build_run_state(self) -> RunState:
        return RunState(
            round_index=self._round_index,
            steps=0,
            server=self.server,
            clients=(),
            broadcast=(),
            seen=self.setup.clients,
            period=(),
            uplink_bytes=0,
            downlink_bytes=0,
            sim_seconds=0.0,
            wall_seconds=0.0,
        )


def _choose_exchange(setup: BucketSetup) -> Exchange:
    """Choose as for any ranks, but prefer sums if there is no other worker to save bytes for."""
    ranks = setup.population.ranks
    return choose_rank_exchange(setup, ranks.keeps_updates_on_device or ranks.size == 1)


def _reads_progress(setup: BucketSetup) -> bool:
    """Return whether the uplink reads a round's steps or rates, which a loop decides later."""
    uplink = setup.strategy.uplink
    unknown = setup.start.new_tensor(nan)
    state = uplink.observe(uplink.init(setup.start), unknown, unknown)
    return any(bool(part.isnan().any()) for part in leaves(state))


def _reject_gradient(point: Tensor) -> NoReturn:
    raise ValueError(f"{SECOND_GRADIENT}; use {SIMULATE}")
