"""Optional columns of the metrics: tokens, the distance to a known minimum, and heterogeneity.

A run has the same columns in every round. A measure of heterogeneity is None where it is not
defined and, if it needs every client, in rounds without an evaluation.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.dataset import Dataset, are_token_targets
from fedlocal.rounds.cohorts.cohort import compute_cohort_gradients
from fedlocal.rounds.evaluations.evaluated_model import (
    compute_client_models,
    compute_consensus_model,
    select_honest_rows,
)
from fedlocal.rounds.extensions.base import Extension, Outcome
from fedlocal.rounds.run_state import RoundPlan, RunState
from fedlocal.rounds.server import ReceivedUpdates, get_round_staleness
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.checks import did_you_mean
from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.trees import take

DISTANCE = "distance_to_minimum"

TOKENS = "tokens"

# Definition of each column. g_i: client i's gradient over all of its data at the consensus model;
# x_i: the model it starts the next round from; u_i: its decoded update.
DIAGNOSTIC_COLUMNS = {
    "gradient_diversity": "sum |g_i|^2 / |sum g_i|^2 (Yin et al. 2018, arXiv 1706.05699)",
    "gradient_variance": "zeta^2 = mean |g_i - mean g|^2",
    "consensus_distance": "mean |x_i - mean x|^2",
    "drift_norm": "mean |u_i| of the participating clients",
    "update_cosine": "mean cosine of the participating clients' u_i with the mean of u_i",
    "staleness": "mean number of rounds since the clients of the aggregated updates were sampled",
}
# Rows per block of distances; bounds the memory.
ROWS_PER_BLOCK = 64
GRADIENT_COLUMNS = {"gradient_diversity", "gradient_variance"}
UPDATE_COLUMNS = {"drift_norm", "update_cosine"}


@dataclass(frozen=True, repr=False)
class KnownMinimum(Extension):
    """Reports the Euclidean distance from the evaluated model to a problem's known minimizer.

    The metric column is `distance_to_minimum`.

    Attributes:
        problem: The run's dataset, whose `optimum` holds the minimizing parameters.
    """

    problem: Dataset

    def __repr__(self) -> str:
        """Name the problem without its examples."""
        return f"KnownMinimum({self.problem.name})"

    def check(self, sim: Simulation) -> None:
        problem = self.problem
        x = sim.objective.x
        y = sim.objective.y
        known = problem.optimum is not None and problem.optimum.shape == sim.start.shape
        if not (known and problem.x_train.to(x).equal(x) and problem.y_train.to(y).equal(y)):
            raise ValueError(
                f"{self} has no minimizer for this run's data and model; give it the same dataset,"
                " and use model=linear"
            )

    def columns(self, sim: Simulation) -> dict[str, bool | None]:
        return {DISTANCE: False}

    def measure(self, sim: Simulation, now: Outcome, due: bool) -> dict[str, float | None]:
        if not due or self.problem.optimum is None:
            return {}
        x = compute_consensus_model(sim, now.after)
        return {DISTANCE: float((x.cpu().double() - self.problem.optimum).norm())}


@dataclass(frozen=True)
class TrainedTokens(Extension):
    """Counts the tokens that all clients have trained on: steps x batch size x sequence length.

    Positions count whether or not the loss ignores their targets. A step counts once, however many
    gradients the strategy takes.
    """

    def is_in(self, sim: Simulation) -> bool:
        taken = any(TOKENS in extension.columns(sim) for extension in sim.extensions)
        return are_token_targets(sim.objective.x, sim.objective.y) and not taken

    def init(self, sim: Simulation) -> np.ndarray:
        return np.zeros(1, np.int64)

    def finish(self, sim: Simulation, now: Outcome) -> Outcome:
        before = self.kept(now.before)
        record = now.record
        if isinstance(before, tuple):
            # The checkpoint has no count, so the total is unknown.
            return now
        windows = int(np.dot(record.steps, sim.widths[record.clients]))
        total = before + windows * sim.objective.y.shape[1]
        return self.keep(now, total).with_columns(**{TOKENS: int(total[0])})


def resolve_diagnostic_names(given: bool | str | Sequence[str]) -> tuple[str, ...]:
    """Convert the setting `diagnostics` to column names; True selects all, False none.

    Raises:
        ValueError: Unknown column.
    """
    if isinstance(given, bool):
        return tuple(DIAGNOSTIC_COLUMNS) if given else ()
    names = tuple(given) if isinstance(given, Sequence) and not isinstance(given, str) else (given,)
    for name in names:
        if name not in DIAGNOSTIC_COLUMNS:
            raise ValueError(
                f"there is no diagnostic {name}{did_you_mean(str(name), DIAGNOSTIC_COLUMNS)};"
                f" diagnostics is true, false or a list of {', '.join(DIAGNOSTIC_COLUMNS)}"
            )
    return tuple(dict.fromkeys(names))


@dataclass(frozen=True)
class Diagnostics(Extension):
    """Measures client heterogeneity, such as gradient diversity and client drift.

    Attributes:
        names: The metric columns to compute, among the keys of `DIAGNOSTIC_COLUMNS`.
    """

    names: tuple[str, ...]
    takes_full_gradients: ClassVar[bool] = True

    def is_in(self, sim: Simulation) -> bool:
        return bool(self.names)

    def measure(self, sim: Simulation, now: Outcome, due: bool) -> dict[str, float | None]:
        state = now.after
        received = now.received
        requested = (sim.find(Diagnostics) or Diagnostics(())).names
        columns = {}
        if due and GRADIENT_COLUMNS.intersection(requested) and sim.train is not None:
            columns |= _summarize_honest_gradients(sim, state)
        if due and "consensus_distance" in requested:
            columns["consensus_distance"] = _compute_total_variance(
                select_honest_rows(sim, compute_client_models(sim, state))
            )
        if requested and received is not None:
            columns["staleness"] = float(received.ages.mean()) + get_round_staleness(sim)
        if received is not None and UPDATE_COLUMNS.intersection(requested):
            columns |= _summarize_honest_updates(sim, received)
        return {name: columns.get(name) for name in requested}


def _summarize_honest_gradients(sim: Simulation, state: RunState) -> dict[str, float | None]:
    """Return the diversity and the variance of the non-Byzantine clients' full-batch gradients.

    The result is {} if the clients' personal parameters are on other machines.
    """
    parts = sim.population.collect_personal_parts(sim, state)
    if parts is None:
        return {}
    x = compute_consensus_model(sim, state)
    clients = sim.honest
    plan = RoundPlan(
        round_index=0,
        first_step=0,
        invited=clients,
        members=clients,
        steps=np.zeros_like(clients),
        current=np.zeros_like(clients, dtype=bool),
    )
    parts = take(parts, torch.from_numpy(clients))
    # The gradients are [K, P], with one row per client.
    gradients = compute_cohort_gradients(sim, plan, x.expand(len(clients), -1), parts)
    # Free them before the gradients are squared.
    del x, parts
    total = float(gradients.sum(0).square().sum())
    return {
        "gradient_diversity": float(gradients.square().sum()) / total if total else None,
        "gradient_variance": _compute_total_variance(gradients),
    }


def _summarize_honest_updates(
    sim: Simulation, received: ReceivedUpdates
) -> dict[str, float | None]:
    """Return the non-Byzantine updates' mean norm, and their mean cosine with their mean."""
    # The decompressed updates are [S, P], with one row per sender.
    updates = sim.strategy.uplink.decode_rows(
        received.uploads.message, received.noise, len(sim.start)
    )
    if len(sim.byzantine):
        is_honest = torch.from_numpy(np.isin(received.members, sim.honest))
        updates = updates[is_honest.to(updates.device)]
    if len(updates) == 0:
        return {}
    mean = updates.mean(0)
    norms = l2_norm(updates)
    norm_products = (norms * l2_norm(mean)).clamp(min=torch.finfo(norms.dtype).tiny)
    cosines = (updates * mean).sum(1) / norm_products
    return {"drift_norm": float(norms.mean()), "update_cosine": float(cosines.mean())}


def _compute_total_variance(rows: Tensor) -> float:
    """Return the mean squared distance of the rows to their mean."""
    mean = rows.mean(0)
    # In blocks: rows may be an expanded view, whose distances must not become a full matrix.
    parts = [(part - mean).square().sum(1) for part in rows.split(ROWS_PER_BLOCK)]
    return float(torch.cat(parts).mean())
