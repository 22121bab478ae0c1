"""Keep what the sites have sent for an evaluation, so that they are asked once per state."""

from collections.abc import Callable, Hashable, Sequence
from typing import Any

from fedlocal.flower.protocol.sites import Site
from fedlocal.rounds.run_state import RoundPlan, RunState
from fedlocal.runs.checkpoints.fingerprint import params_sha256
from fedlocal.vectors.rows import unwrap_shared_rows
from fedlocal.vectors.trees import leaves


class EvaluationCache:
    """Caches the models and scores fetched from the sites, until the run's state or data change."""

    def __init__(self) -> None:
        self._state_key: Hashable = None
        self._answers: dict[Hashable, dict[int, Any]] = {}

    def fetch(
        self,
        state: RunState,
        sites: Sequence[Site],
        plan: RoundPlan,
        ask: Callable[[], dict[int, Any]],
    ) -> dict[int, Any]:
        """Return the evaluation results of a plan by client; `ask` is called on a cache miss."""
        # A state that is saved to a checkpoint and loaded again has the same key.
        broadcast = unwrap_shared_rows((state.server.anchor, state.server.buffers))
        state_key = (
            state.round_index,
            state.clients.counted.tobytes(),
            tuple(map(params_sha256, leaves(broadcast))),
            tuple((site.examples, site.data_version) for site in sites),
        )
        if state_key != self._state_key:
            self.clear()
            self._state_key = state_key
        request = plan.scores, plan.members.tobytes()
        if request not in self._answers:
            self._answers[request] = ask()
        return self._answers[request]

    def clear(self) -> None:
        """Free the answers, which may hold a model for each client."""
        self._answers.clear()
