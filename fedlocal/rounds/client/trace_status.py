"""The state that decides whether a run's local steps may be traced, and when traces are checked."""

from torch import nn

from fedlocal.models.simple import FlatLinear
from fedlocal.objective import Objective
from fedlocal.objective.augment import NoAugment
from fedlocal.objective.network.attributes import select_third_party_callables
from fedlocal.objective.network.evaluation_state import has_only_builtin_layers
from fedlocal.rounds.run_state import RunState
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Key of `TraceStatus.reason` in `RunState.extensions`.
_EAGER_REASON_KEY = "eager steps"
# Traces are checked in rounds 1, 2, 4, ..., then at this interval, and in the last round.
_CHECK_INTERVAL = 32
# Number of parameters from which a model `is_huge`.
_HUGE_MODEL_SIZE = 1 << 24
# Layers whose traced steps have the bits of their eager steps.
_DENSE_LAYERS = (nn.Sequential, nn.Flatten, nn.Linear, nn.ReLU, FlatLinear)


class TraceStatus:
    """Tracks whether a run may execute its local steps as traced graphs instead of eagerly.

    A trace is faster, but can miss changes in Python code, so in some rounds it is checked against
    an eager step. All runners of a run share one status.

    Attributes:
        layout: Names of the tensors in the run's flat vectors.
        is_huge: Whether the model is so large that a check must not add a copy of it to the peak
            memory. Only steps are traced then, and the first step of a round is checked instead of
            the last.
        third_party_parts: The layers and losses that are from neither torch nor fedlocal.
        is_perceptron: Whether the model is linear or a ReLU MLP, and a step runs no user code.
        round_number: Number of the current round, counted from 1.
        last_check_round: The latest round for which checks were scheduled. Each graph is checked at
            its first use in or after that round.
        is_last: Whether this is the run's last round.
        reason: Why the steps run eagerly for the rest of the run; "" while they may be traced.
        affected_rounds: The rounds that may have used a wrong trace, if this process has found one.
    """

    def __init__(self, objective: Objective | None = None) -> None:
        self.layout = objective and objective.layout
        self.is_huge = objective is not None and objective.spec.size >= _HUGE_MODEL_SIZE
        parts = objective and (*objective.model.modules(), objective.in_context or objective.loss)
        self.third_party_parts = select_third_party_callables(parts or ())
        self.is_perceptron = (
            objective is not None and not self.third_party_parts and _is_plain_mlp(objective)
        )
        self.reason = ""
        self.affected_rounds = range(0)
        self.begin_round(1, is_last=False)

    def begin_round(self, number: int, is_last: bool, reason: str = "") -> None:
        """Start round `number`; `reason` is why an earlier round stopped tracing, if one did."""
        self.round_number = number
        self.is_last = is_last
        self.reason = self.reason or reason
        self.last_check_round = number if is_last else find_last_trace_check_round(number)

    def stop(self, reason: str, affected: range = range(0)) -> None:
        """Stop tracing and warn; `affected` are the rounds that may have used a wrong trace.

        A later reason replaces an earlier one only if it affects more rounds.
        """
        if reason and (not self.reason or len(affected) > len(self.affected_rounds)):
            self.reason = reason
            self.affected_rounds = affected
            effect = "and earlier results may be wrong" if affected else "which is slower"
            log.warning("local steps run without tracing, %s, because %s", effect, reason)

    def store_reason(self, state: RunState) -> RunState:
        """Store in the state why tracing stopped, so that a resumed run takes eager steps too."""
        if not self.reason:
            return state
        return state._replace(extensions={**dict(state.extensions), _EAGER_REASON_KEY: self.reason})


def _is_plain_mlp(objective: Objective) -> bool:
    """Return whether the model is linear or a ReLU MLP, without custom code or data augmentation.

    Traced and eager training steps of such a model give bitwise equal results.
    """
    model = objective.model
    is_known = objective.augment == NoAugment() and has_only_builtin_layers(model)
    return is_known and all(isinstance(layer, _DENSE_LAYERS) for layer in model.modules())


def get_eager_fallback_reason(state: RunState) -> str:
    """Return why a run fell back from traced graphs to eager local steps; "" if it has not."""
    return dict(state.extensions).get(_EAGER_REASON_KEY, "")


def find_last_trace_check_round(round_number: int) -> int:
    """Return the latest round, up to `round_number`, that compares traced and eager steps.

    These checks are scheduled in rounds 1, 2, 4, ..., 32, and then in every 32nd round.

    >>> [find_last_trace_check_round(number) for number in (1, 3, 16, 31, 100)]
    [1, 2, 16, 16, 96]
    """
    last_multiple = round_number - round_number % _CHECK_INTERVAL
    last_power_of_two = 1 << (max(round_number, 1).bit_length() - 1)
    return last_multiple or last_power_of_two


def describe_faulty_trace_rounds(rounds: range) -> str:
    """Return the end of a warning, naming the rounds that a faulty traced graph may have computed.

    The text advises repeating the run without tracing. It is "" if `rounds` is empty.
    """
    if not rounds:
        return ""
    named = f"rounds {rounds[0]} to {rounds[-1]}" if len(rounds) > 1 else f"round {rounds[0]}"
    return f"; {named} may be affected, so repeat the run with runtime.program=direct"
