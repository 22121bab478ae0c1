"""The column `tokens` of runs whose targets are tokens."""

from dataclasses import dataclass

import numpy as np

from fedlocal.data.dataset import are_token_targets
from fedlocal.rounds.extensions.base import Extension, Outcome
from fedlocal.rounds.simulation import Simulation

TOKENS = "tokens"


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
