"""Runs round by round, and how far two of them are apart."""

from fedlocal import Tree
from fedlocal.rounds.cohorts.client_table import ClientTable
from fedlocal.rounds.run_state import RunState
from fedlocal.rounds.simulation import Simulation, init_run_state
from fedlocal.rounds.single_round import run_single_round
from fedlocal.vectors.trees import leaves, tree_map

# What a summary tells of the time that the run took.
MEASURED = ("wall_seconds", "training_seconds", "evaluation_seconds", "other_seconds")


def advanced(sim: Simulation, state: RunState, rounds: int) -> RunState:
    for _ in range(rounds):
        state, _, _ = run_single_round(sim, state)
    return state


def final(sim: Simulation) -> RunState:
    return advanced(sim, init_run_state(sim), sim.rounds)


def served(state: RunState) -> Tree:
    """All tensors of the server, with the rows of a table in its place."""
    return tree_map(lambda t: t.everyone() if isinstance(t, ClientTable) else t, state.server)


def held(state: RunState) -> Tree:
    """All tensors that a run in this process keeps between rounds."""
    return served(state), state.clients.everyone()


def largest_difference(a: RunState, b: RunState) -> float:
    pairs = zip(leaves(held(a)), leaves(held(b)), strict=True)
    return max(float((x - y).abs().max()) for x, y in pairs if x.numel())
