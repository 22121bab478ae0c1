"""The state that decides whether a run's local steps may be traced, and when traces are checked."""

import logging
from abc import ABC, abstractmethod

from fedlocal.objective import Objective
from fedlocal.rounds.run_state import RunState

log = logging.getLogger(__name__)

# Key of `TraceStatus.reason` in `RunState.extensions`.
_KEY = "eager steps"
# Traces are checked in rounds 1, 2, 4, ..., then at this interval, and in the last round.
_INTERVAL = 32
_AFFECTED = "may be affected, so repeat the run with the runtime's program=direct"


class TraceStatus:
    """The present round of a run, and why it has stopped tracing. All its runners share it.

    Attributes:
        layout: Names of the tensors in the run's flat vectors.
        has_foreign_code: Whether a layer or the loss is from neither torch nor fedlocal.
        number: Number of the round, counted from 1.
        reason: Why the steps run eagerly for the rest of the run; "" while they may be traced.
    """

    def __init__(self, objective: Objective | None = None) -> None:
        self.layout = objective and objective.layout
        self.has_foreign_code = objective is None or _has_foreign_code(objective)
        self.begin_round(1, "")

    def begin_round(self, number: int, reason: str) -> None:
        """Start a round, with the reason that the rounds before it have left."""
        self.number, self.reason, self._checked = number, reason, set[int]()

    @property
    def is_late(self) -> bool:
        """True if tracing has stopped at a difference that earlier rounds may have had too."""
        return self.reason.endswith(_AFFECTED)

    def claim_check(self, runner: object, is_last: bool) -> bool:
        """Return whether a runner must check its traces now, which is at most once a round."""
        is_due = (is_last or _is_checked(self.number)) and id(runner) not in self._checked
        self._checked.add(id(runner))
        return is_due

    def describe_unchecked(self, includes_present: bool) -> str:
        """Return a clause that names the rounds since the last check; "" in the first round."""
        if self.number <= 1:
            return ""
        first = next(filter(_is_checked, range(self.number - 1, 0, -1)))
        last = self.number if includes_present else self.number - 1
        rounds = f"rounds {first} to {last}" if first < last else f"round {last}"
        return f"; {rounds} {_AFFECTED}"

    def stop(self, reason: str) -> None:
        """Stop tracing and warn, unless the reason is empty or the run has stopped before."""
        if reason and not self.reason:
            self.reason = reason
            log.warning("local steps run without tracing, which is slower, because %s", reason)

    def store(self, state: RunState) -> RunState:
        """Return the state with the reason, so that a resumed run takes eager steps too."""
        if not self.reason:
            return state
        return state._replace(extensions={**dict(state.extensions), _KEY: self.reason})


class TracingRunner(ABC):
    """A runner that may trace local steps."""

    @abstractmethod
    def follow(self, status: TraceStatus) -> None:
        """Use the status of the run; this is called before the first cohort."""


def attach_status(runner: object, status: TraceStatus) -> None:
    """Give a runner the status of its run, if it may trace."""
    if isinstance(runner, TracingRunner):
        runner.follow(status)


def get_eager_reason(state: RunState) -> str:
    """Return the reason that `TraceStatus.store` has put into a state; "" if there is none."""
    return dict(state.extensions).get(_KEY, "")


def _has_foreign_code(objective: Objective) -> bool:
    parts = *objective.model.modules(), objective.in_context or objective.loss
    packages = {str(getattr(part, "__module__", "")).partition(".")[0] for part in parts}
    return not packages <= {"torch", "torchvision", "fedlocal"}


def _is_checked(number: int) -> bool:
    return number.bit_count() == 1 or number % _INTERVAL == 0
