"""The trainer of methods that are composed of slots."""

from collections.abc import Callable

from torch import nn

from fedlocal.rounds.clock.arrivals import is_live
from fedlocal.rounds.extensions.guard import get_guard
from fedlocal.rounds.ledger import RoundRecord
from fedlocal.rounds.memory_needs import can_store_region_rows
from fedlocal.rounds.messages.traffic import restore_byte_counting
from fedlocal.rounds.metrics import Row, model_metrics
from fedlocal.rounds.progress import Progress, add_new_columns, expand_shared_rows
from fedlocal.rounds.region_rows import share_region_rows
from fedlocal.rounds.run_state import RunState
from fedlocal.rounds.runtime_interface import Runner
from fedlocal.rounds.simulation import Simulation, init_run_state
from fedlocal.rounds.single_round import advance_progress
from fedlocal.rounds.trace_status import get_eager_reason
from fedlocal.runs.checkpoints.batch_corrections import describe_batch_correction
from fedlocal.runs.checkpoints.fingerprint import Identity
from fedlocal.runs.checkpoints.identity import identify_run
from fedlocal.runs.checkpoints.legacy_behavior import keep_legacy_behavior, restore_legacy_clock
from fedlocal.runs.checkpoints.model_corrections import correct_progress
from fedlocal.runs.checkpoints.quantized_corrections import describe_8_bit_correction
from fedlocal.runs.loop import run_rounds
from fedlocal.runs.results.result import Result
from fedlocal.runs.results.run_result import build_consensus_model, build_run_result
from fedlocal.runs.results.shared_model import copy_with_frozen
from fedlocal.runs.trainer import ActiveRun, RunSettings, Step, Trainer


class SlotTrainer(Trainer):
    """Computes the rounds of a `Simulation`."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.settings = RunSettings(
            rounds=sim.rounds,
            device=sim.start.device,
            evaluate=sim.evaluate,
            goal=sim.goal,
            keep_best=sim.keep_best,
            guard=get_guard(sim),
            max_steps=sim.max_steps,
            model_nbytes=sim.start.nbytes,
            defers_scores=is_live(sim.clock),
        )
        # The run with the clock and the byte count that it began with; the first step sets it.
        self.running: Simulation | None = None

    def create_state(self) -> RunState:
        return init_run_state(self.sim)

    def step(self, progress: Progress, release: bool) -> Step:
        if self.running is None:
            sim = self.select_population(restore_legacy_clock(self.sim, progress))
            self.running = restore_byte_counting(sim, progress.state)
            if release and can_store_region_rows(self.running):
                state = share_region_rows(self.running.strategy, progress.state)
                progress = progress._replace(state=state)
            else:
                progress = expand_shared_rows(progress)
        state, row, record = self.run_round(self.running, progress, release)
        about = self.runner.about
        reason = get_eager_reason(state)
        if reason not in about:
            # The steps ran in a batch of several runs, or on Flower's nodes.
            about = f"{about}; local steps run eagerly, as {reason}".removeprefix("; ")
        return Step(state, row, record, about)

    def run_round(
        self, sim: Simulation, progress: Progress, release: bool
    ) -> tuple[RunState, Row, RoundRecord]:
        """See `advance_progress`."""
        return advance_progress(sim, progress, release)

    def build_result(self, progress: Progress) -> Result:
        return build_run_result(self.sim, progress)

    def identify(self, saved: Identity | None = None) -> Identity:
        return identify_run(self.sim, saved)

    def build_model(self, progress: Progress) -> nn.Module:
        return copy_with_frozen(build_consensus_model(self.sim, progress.state))

    def evaluate(self, state: RunState) -> Row:
        return model_metrics(self.sim, state)

    def begin(self, stored: Progress | None = None, version: str | None = None) -> ActiveRun:
        sim, state, warnings = keep_legacy_behavior(self.sim, stored and stored.state, version)
        progress = Progress(state, [], []) if stored is None else add_new_columns(sim, stored)
        progress, corrections = correct_progress(sim, progress._replace(state=state), version)
        warnings += describe_batch_correction(sim, version, state.round_index)
        warnings += describe_8_bit_correction(sim, version, state.round_index)
        return ActiveRun(SlotTrainer(sim), progress, warnings + corrections)

    @property
    def runner(self) -> Runner:
        """The runner that trains the clients."""
        return (self.running or self.sim).cohort

    def select_population(self, sim: Simulation) -> Simulation:
        """Return the run with the population that computes its rounds."""
        return sim


def ensure_trainer(source: Simulation | Trainer) -> Trainer:
    """Return the trainer for an argument that earlier releases took as a `Simulation`."""
    return source if isinstance(source, Trainer) else SlotTrainer(source)


def run(
    sim: Simulation,
    progress: Progress,
    after_round: Callable[[Progress], None] = lambda progress: None,
    release: bool = False,
) -> Progress:
    """Run a simulation to its last round without callbacks or files; see `run_rounds`."""
    active = ActiveRun(SlotTrainer(sim), progress)
    # The first state would stay in memory until the end.
    del progress
    run_rounds(active, after_round, release)
    return active.progress
