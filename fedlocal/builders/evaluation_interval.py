"""The interval of evaluations of a configured run that states none.

The interval is written to the configuration, so a run stores it, and a resume keeps it.
"""

from math import ceil, inf
from typing import Any, cast

from omegaconf import DictConfig, ListConfig, OmegaConf

from fedlocal.api.definition import Problem
from fedlocal.api.evaluation_interval import (
    ExampleCounts,
    choose_interval,
    count_first_round_steps,
    depends_on_evaluations,
    estimate_rounds,
    replace_interval,
)
from fedlocal.builders.run_length import count_rounds_for_steps
from fedlocal.data.clients.batches import list_batch_sizes
from fedlocal.data.clients.clients import Clients
from fedlocal.methods.simulation import AnySimulation
from fedlocal.rounds.goal import COST_FIELDS
from fedlocal.rounds.metrics import LOCAL_LOSS
from fedlocal.rounds.simulation import Simulation
from fedlocal.settings.known_keys import (
    INTERVAL_BY_COST,
    MATCHED_JOBS,
    is_default_interval,
    read_interval_share,
)
from fedlocal.settings.overrides import flatten_unresolved

# Local steps between the evaluations of a run that patience or a budget ends. Every round would
# make patience stop far too early at a small H.
_STEPS_PER_EVALUATION = 50


def fill_evaluation_interval(
    cfg: DictConfig, sim: AnySimulation, problem: Problem
) -> AnySimulation:
    """Return a run with the interval that its goal needs, or else that its training affords."""
    # A server builds its run again when it knows the sites' sizes.
    if "own" in cfg.dataset and not cfg.dataset.get("sizes"):
        return sim
    written = str(flatten_unresolved(cfg.evaluate).get("every"))
    if sim.goal.is_set and is_default_interval(written):
        every = _choose_goal_interval(sim)
    elif INTERVAL_BY_COST in written and not depends_on_evaluations(sim):
        work = _measure_run(cfg, sim, problem)
        share = read_interval_share(written)
        work = work._replace(rounds=ceil(work.rounds * share), steps=float(work.steps * share))
        every = choose_interval(sim, work, sim.evaluate.interval)
    else:
        return sim
    cfg.evaluate.every = every
    return replace_interval(sim, every)


def _choose_goal_interval(sim: AnySimulation) -> int:
    """Return an interval that the limit of rounds does not decide."""
    if sim.goal.target is not None and sim.goal.column not in (*COST_FIELDS, LOCAL_LOSS):
        return 1
    if isinstance(sim, Simulation) and sim.strategy.period.steps_in(1) is not None:
        return count_rounds_for_steps(sim.strategy.period, _STEPS_PER_EVALUATION)
    return ceil(_STEPS_PER_EVALUATION / count_first_round_steps(sim))


def _measure_run(cfg: DictConfig, sim: AnySimulation, problem: Problem) -> ExampleCounts:
    """Count a run's work by the settings that all methods of a comparison share."""
    rounds = estimate_rounds(sim)
    if isinstance(cfg.get(MATCHED_JOBS), ListConfig):
        # The sweep has replaced the H of this baseline.
        steps = rounds * count_first_round_steps(sim)
    elif cfg.stop_at_steps or OmegaConf.is_interpolation(cfg, "rounds"):
        steps = min(cfg.steps, rounds * cfg.H)
    else:
        steps = rounds * cfg.H
    pairs: Any = filter(None, (problem.test, problem.validation))
    # Data that are made for K clients may grow with K, so their size must not decide.
    follows_clients = sim.clients.here is None and "${K}" in str(flatten_unresolved(cfg.dataset))
    return ExampleCounts(
        rounds=rounds,
        steps=steps,
        batch_sizes=list_batch_sizes(cfg.batch_size),
        train_examples=len(cast("Clients", problem.clients).x),
        held_out_examples=inf if follows_clients else sum(len(x) for x, _ in pairs),
    )
