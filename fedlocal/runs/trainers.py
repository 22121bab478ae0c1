"""The trainers of a `Strategy` and of a `fedlocal.Method`, and the choice between them."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import cache, cached_property
from time import perf_counter

import torch
from torch import Tensor, nn

from fedlocal.methods.hooks import HookCall, use_default_torch_modes
from fedlocal.methods.packing import Packed
from fedlocal.methods.protocol import MISSING_EXAMPLES
from fedlocal.methods.round import evaluate_current_models, run_round
from fedlocal.methods.server import ServerRunner
from fedlocal.methods.simulation import AnySimulation, MethodSimulation, MethodState
from fedlocal.methods.state.store import check_state_complete
from fedlocal.rounds.client.monitors import get_eager_fallback_reason
from fedlocal.rounds.clock.arrivals import has_live_arrivals
from fedlocal.rounds.cohorts.memory_needs import can_store_one_model_per_region
from fedlocal.rounds.cohorts.population import InProcessPopulation
from fedlocal.rounds.extensions.columns import TOKENS
from fedlocal.rounds.extensions.guard import get_guard
from fedlocal.rounds.goal import describe_missing_set
from fedlocal.rounds.interfaces import Runner, SitePopulation
from fedlocal.rounds.ledger import RoundRecord
from fedlocal.rounds.metrics import Row, evaluate_run_state
from fedlocal.rounds.privacy.randomness import store_key
from fedlocal.rounds.progress import (
    Progress,
    backfill_history_columns,
    expand_deduplicated_tensors,
    reopen_closed_run,
)
from fedlocal.rounds.run_state import RunState, deduplicate_region_tensors
from fedlocal.rounds.simulation import Simulation, init_run_state
from fedlocal.rounds.single_round import run_next_round
from fedlocal.runs.checkpoints.fingerprint import Identity
from fedlocal.runs.checkpoints.weights import collect_method_weights, collect_strategy_weights
from fedlocal.runs.loop import ActiveRun, RoundLoopSettings, Trainer, TrainerRoundOutput, run_rounds
from fedlocal.runs.record.description import compute_run_identity
from fedlocal.runs.results.method_result import ParameterGroupRecorder, build_method_result
from fedlocal.runs.results.result import Result
from fedlocal.runs.results.run_result import build_global_or_mean_model, build_run_result
from fedlocal.runs.results.trained_models import unshare_frozen_parameters
from fedlocal.utils.checks import MethodError, did_you_mean
from fedlocal.utils.machine.memory import retain_freed_memory

# The value of `Result.executor` for every `fedlocal.Method`.
EXECUTOR = "clients run the method's hooks, one after another"


def create_trainer(sim: AnySimulation) -> MethodTrainer | SlotTrainer:
    """Return a `MethodTrainer` for a `Method`'s simulation, or else a `SlotTrainer`."""
    return MethodTrainer(sim) if isinstance(sim, MethodSimulation) else SlotTrainer(sim)


class SlotTrainer(Trainer):
    """Trainer that computes the rounds of a `Strategy`.

    A strategy is an algorithm composed of one component per role ("slot"), such as the client
    optimizer, the compressor and the aggregation rule.

    Attributes:
        sim: The simulation as configured.
        running_sim: The simulation that computes the rounds. None before the first round.
    """

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.settings = RoundLoopSettings(
            rounds=sim.rounds,
            device=sim.start.device,
            evaluate=sim.evaluate,
            goal=sim.goal,
            keep_best=sim.keep_best,
            guard=get_guard(sim),
            max_steps=sim.max_steps,
            model_nbytes=sim.start.nbytes,
            metrics=sim.metrics,
            defers_scores=has_live_arrivals(sim.clock),
        )
        self.running_sim: Simulation | None = None
        self._previous_round_end: float | None = None

    def create_state(self) -> RunState:
        return init_run_state(self.sim)

    def step(self, progress: Progress, release: bool) -> TrainerRoundOutput:
        if self.running_sim is None:
            self.running_sim = self.select_population(self.sim)
            if release and can_store_one_model_per_region(self.running_sim):
                state = deduplicate_region_tensors(self.running_sim.strategy, progress.state)
                progress = progress._replace(state=state)
            else:
                progress = expand_deduplicated_tensors(progress)
        state, row, record = self.run_round(self.running_sim, progress, release)
        executor = self.runner.about
        eager_reason = get_eager_fallback_reason(state)
        if eager_reason not in executor:
            # The steps ran in a batch of several runs, or on Flower's nodes.
            executor = f"{executor}; local steps run eagerly, as {eager_reason}".removeprefix("; ")
        return TrainerRoundOutput(state, row, record, executor)

    def run_round(
        self, sim: Simulation, progress: Progress, release: bool
    ) -> tuple[RunState, Row, RoundRecord]:
        """Compute one round; return the new state, its metrics and its ledger record."""
        if self._previous_round_end is not None and self._spans_processes():
            # A clock that is fitted to this run needs all time from one round to the next.
            seconds = progress.state.wall_seconds + perf_counter() - self._previous_round_end
            progress = progress._replace(state=progress.state._replace(wall_seconds=seconds))
        outcome = run_next_round(sim, progress, release)
        self._previous_round_end = perf_counter()
        return outcome

    def _spans_processes(self) -> bool:
        """Return whether other processes train some of the clients."""
        return not isinstance(self.sim.population, InProcessPopulation)

    def build_result(self, progress: Progress) -> Result:
        return build_run_result(self.sim, progress)

    def identify(self) -> Identity:
        return compute_run_identity(self.sim)

    def build_model(self, progress: Progress) -> nn.Module:
        return unshare_frozen_parameters(build_global_or_mean_model(self.sim, progress.state))

    def collect_weights(self, state: RunState) -> dict[str, Tensor]:
        return collect_strategy_weights(self.sim, state)

    def save_remote_states(self, state: RunState) -> AbstractContextManager[None]:
        return _save_site_states(self.sim, state)

    def evaluate(self, state: RunState) -> Row:
        return evaluate_run_state(self.sim, state)

    def begin(self, stored: Progress | None = None) -> ActiveRun:
        if stored is not None:
            stored = reopen_closed_run(self.sim, backfill_history_columns(self.sim, stored))
        run = super().begin(stored)
        if stored is None:
            state = store_key(run.progress.state, self.sim.privacy_key)
            run.progress = run.progress._replace(state=state)
        return run

    @property
    def runner(self) -> Runner:
        """The runner that trains the clients."""
        return (self.running_sim or self.sim).runner

    def select_population(self, sim: Simulation) -> Simulation:
        """Return the simulation to run; a subclass may change where its clients are trained."""
        return sim


def run_to_completion(
    sim: Simulation,
    progress: Progress,
    after_round: Callable[[Progress], None] = lambda progress: None,
    release: bool = False,
) -> Progress:
    """Run a simulation's remaining rounds without writing files, and return the final progress.

    `after_round` is called with the progress after each round. With `release`, a round may free the
    clients' previous states to save memory.
    """
    active = ActiveRun(SlotTrainer(sim), progress)
    # The first state would stay in memory until the end.
    del progress
    run_rounds(active, after_round, release)
    return active.progress


class MethodTrainer(Trainer):
    """Trainer for a `fedlocal.Method`, an algorithm written as client and server hook methods."""

    def __init__(self, sim: MethodSimulation) -> None:
        self.sim = sim
        self._group_recorder = ParameterGroupRecorder(sim)
        self.settings = RoundLoopSettings(
            rounds=sim.rounds,
            device=sim.device,
            evaluate=sim.evaluate,
            goal=sim.goal,
            keep_best=sim.keep_best,
            guard=sim.guard,
            max_steps=sim.max_steps,
            model_nbytes=sim.num_trained_parameters * sim.like.element_size(),
        )

    @cached_property
    def server(self) -> ServerRunner:
        """The runner of the server's hooks; the first access calls `setup_server`."""
        with use_default_torch_modes(self.sim.device):
            return ServerRunner(self.sim)

    def create_state(self) -> MethodState:
        stored = self.server.save(HookCall("setup_server"))
        return MethodState(0, stored, self.sim.population.create_state(self.sim))

    def begin(self, stored: Progress | None = None) -> ActiveRun:
        if stored is not None and isinstance(state := stored.state, MethodState):
            if state.round_index < self.sim.rounds:
                client_states = state.clients if type(state.clients) is tuple else ()
                for packed in (state.server, *client_states):
                    if isinstance(packed, Packed):
                        check_state_complete(packed)
        return super().begin(stored)

    def step(self, progress: Progress, release: bool) -> TrainerRoundOutput:
        retain_freed_memory()
        if self.sim.population.is_local:
            _warm_up_optimizer_imports()
        with use_default_torch_modes(self.sim.device), self._group_recorder.observe_round():
            state, row, record = run_round(self.sim, self.server, progress.state)  # type: ignore[arg-type]
        row = self._complete_row(row, record, state, progress.history)
        return TrainerRoundOutput(state, row, record, EXECUTOR)

    def build_result(self, progress: Progress) -> Result:
        result = build_method_result(self.sim, self.server, progress)
        if self._group_recorder.groups is not None:
            result.training_protocol["parameter_groups"] = self._group_recorder.groups
        return result

    def identify(self) -> Identity:
        return compute_run_identity(self.sim)

    def collect_weights(self, state: MethodState) -> dict[str, torch.Tensor]:
        model = self.server.model
        if model is None or not self.server.is_model_used():
            return {}
        return collect_method_weights(model, state.server)

    def save_remote_states(self, state: MethodState) -> AbstractContextManager[None]:
        return _save_site_states(self.sim, state)

    def evaluate(self, state: MethodState) -> Row:
        _, row = evaluate_current_models(self.sim, self.server, state)
        return row

    def conclude(self, progress: Progress) -> Progress:
        if self.sim.rounds:
            return progress
        # No round has stored the clients' scores.
        state, _ = evaluate_current_models(self.sim, self.server, progress.state)  # type: ignore[arg-type]
        return progress._replace(state=state)  # type: ignore[arg-type]

    def _complete_row(
        self, row: Row, record: RoundRecord, state: MethodState, history: list[Row]
    ) -> Row:
        """Return a round's metrics with the token count, and with None in all missing columns."""
        previous_row = history[-1] if history else {}
        unfilled = int(row.pop(MISSING_EXAMPLES, None) or 0)
        if (tokens := self.sim.data.count_tokens(record, unfilled)) is not None:
            row.setdefault(TOKENS, int(previous_row.get(TOKENS) or 0) + tokens)
        # A column stays in the rounds in which no hook fills it.
        row = dict.fromkeys(previous_row) | row
        watched = dict[str, str]()
        if self.sim.goal.is_set or self.sim.goal.column != "test_accuracy":
            watched["goal.metric"] = self.sim.goal.column
        if self.sim.keep_best is not None:
            watched["checkpoint.best"] = self.sim.keep_best.column
        for setting, column in watched.items():
            if self.settings.is_evaluated(state) and not state.divergence:
                _check_metric_was_reported(self.sim, setting, column, [*history, row])
            row.setdefault(column, None)
        return row


def _save_site_states(
    sim: AnySimulation, state: RunState | MethodState
) -> AbstractContextManager[None]:
    sites = sim.population
    return sites.save_states(sim, state) if isinstance(sites, SitePopulation) else nullcontext()


@cache
def _warm_up_optimizer_imports() -> None:
    """Create a throwaway optimizer, so that torch's slow lazy imports precede round timing."""
    torch.optim.SGD([torch.zeros(1)])


def _check_metric_was_reported(
    sim: MethodSimulation, option_name: str, metric_name: str, history: list[Row]
) -> None:
    """Raise MethodError if the metric `metric_name` has had no value, even after an evaluation.

    `option_name` is the option that names the metric, such as "goal.metric". The name cannot be
    checked before training, because the user's hooks decide which metrics exist. The check is
    skipped if no client replied in the last round.
    """
    if (
        any(row.get(metric_name) is not None for row in reversed(history))
        or not history[-1]["answered"]
    ):
        return
    defined = [name for name, value in history[-1].items() if value is not None]
    advice = describe_missing_set(
        metric_name, has_validation=sim.validation is not None, has_test=sim.test is not None
    )
    suggestion = "" if advice else did_you_mean(metric_name, defined)
    raise MethodError(
        f"{option_name}={metric_name} has no value after the first evaluation"
        f"{suggestion}; the run has {', '.join(defined)}{advice}"
    )
