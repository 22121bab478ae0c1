"""A worker's rounds on one flat vector: the client's part, the exchange, and the server's step.

Every worker takes the server's step itself, with the same uploads. An elementwise method that reads
only sums of updates takes a `DenseRound`, whose result has the bits of a round of
`runtime=distributed`. But a bucket then sends only its sums, and the host reads nothing from the
device that an earlier bucket of the round has read.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import count
from math import nan
from typing import Any, NoReturn, cast

import numpy as np
import torch
from torch import Tensor

from fedlocal.objective.gradients import Batch
from fedlocal.rounds.client.client import Client, encode_start_model, init_client
from fedlocal.rounds.client.monitors import MutationMonitor
from fedlocal.rounds.cohorts.cohort import draw_uplink_randomness
from fedlocal.rounds.cohorts.memory_needs import list_sum_weights
from fedlocal.rounds.messages.formats import (
    MessageFormats,
    SummedMessages,
    build_message_formats,
    get_auxiliary_broadcast,
)
from fedlocal.rounds.messages.round_trip import check_uploads_survive_packing
from fedlocal.rounds.ranks.exchange import Exchange, choose_rank_exchange
from fedlocal.rounds.ranks.population import RankPopulation
from fedlocal.rounds.ranks.training import (
    UploadExchanger,
    choose_population_exchange,
    create_upload_exchanger,
)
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
from fedlocal.rounds.server import build_received_updates, build_round_info, run_server_round
from fedlocal.rounds.synchronous import apply_uploads
from fedlocal.slots import Round, View
from fedlocal.slots.mixing.base import is_mean_model_weighted
from fedlocal.slots.outer.base import scale_momentum
from fedlocal.slots.strategy import Strategy
from fedlocal.user_loop.agreement import CommonRound
from fedlocal.user_loop.model import Slices
from fedlocal.user_loop.optimizer import UserOptimizer
from fedlocal.user_loop.requirements import NO_GRADIENTS, SECOND_GRADIENT, SIMULATE
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.vectors.running_sums import RunningSums, are_proportional, drop_proportional_weights
from fedlocal.vectors.transfers import copy_to_device
from fedlocal.vectors.trees import Tree, expand, is_present, leaves, tree_map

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
        check_uploads_survive_packing(self.setup, self._round_index, trained[0])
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
        """True if the global model is the mean of models that only the workers hold."""
        consensus = self._strategy.mixing.consensus(self.server.mixing, self.server.anchor)
        return consensus is None and is_present(self.client.mixing)

    def compute_global_model(self) -> Tensor:
        """Return the model [P] that `simulate` evaluates after the last completed round."""
        mixing = self._strategy.mixing
        counts = self.setup.weight_counts
        factors = counts / counts.mean() if is_mean_model_weighted(mixing) else np.ones_like(counts)
        if self.needs_all_workers:
            own = self._at_start.start * float(factors[self._ranks.rank])
            return self._ranks.all_reduce_sum(own) / self._ranks.size
        anchor = self.server.anchor
        if (consensus := mixing.consensus(self.server.mixing, anchor)) is not None:
            return consensus
        if len(anchor) == len(factors):
            anchor = anchor * anchor.new_tensor(factors)[:, None]
        return anchor.mean(0)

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


@dataclass(eq=False)
class BucketSetup:
    """A `RoundSetup` in which every worker is one client, and takes part in every round."""

    strategy: Strategy
    start: Tensor
    seed: int
    population: RankPopulation
    examples: FloatArray
    participation: float = field(default=1.0, init=False)
    personal_steps: int = field(default=0, init=False)
    extensions: tuple[Any, ...] = field(default=(), init=False)
    _rates: FloatArray = field(default_factory=lambda: np.ones(1), init=False)
    _buffers: Tree = field(default=(), init=False)
    _computed: dict[Any, Any] = field(default_factory=dict, init=False)

    def set_round(self, rates: FloatArray, buffers: Tree) -> None:
        """Set the learning rates [H] of the current round, and the buffers that it averages."""
        self._rates = rates
        if tree_map(len, buffers) != tree_map(len, self._buffers):
            self._buffers = buffers
            vars(self).pop("messages", None)

    @cached_property
    def watch(self) -> MutationMonitor:
        return MutationMonitor(self.strategy)

    @cached_property
    def messages(self) -> MessageFormats:
        x = torch.zeros_like(self.start)
        server = init_server(self.strategy, x, len(self.clients), self._buffers)
        return build_message_formats(self.strategy, None, init_client(self.strategy, x), server)

    @property
    def clients(self) -> IntArray:
        return np.arange(len(self.examples))

    @cached_property
    def weight_counts(self) -> FloatArray:
        return self.examples

    @cached_property
    def widths(self) -> IntArray:
        return np.ones_like(self.clients)

    def once[Value](self, function: Callable[[Any], Value]) -> Value:
        if function not in self._computed:
            self._computed[function] = function(self)
        return self._computed[function]

    def compute_learning_rates(self, plan: RoundPlan) -> FloatArray:
        return self._rates

    def compute_start_models(self, received: Tensor, members: IntArray, round_index: int) -> Tensor:
        return received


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
            size = len(self._workers)
            info = self._info._replace(
                read=server.anchor.expand(size, -1),
                lengths=torch.full_like(self._info.steps, self._proximal_length),
            )
            no_noise = setup.start.new_zeros(size, 0)
            return run_server_round(
                setup.strategy, server, uploads, self._workers, no_noise, no_noise[:1], info
            )[0]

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
    copies: dict[str, Any] = {name: copy_to_device(one, device) for name, one in tensors.items()}
    return info._replace(**copies)
