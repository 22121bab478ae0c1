"""Resolve the clash between the measured `train_objective` and a metric logged under that name."""

from fedlocal.rounds.client_columns import Columns
from fedlocal.rounds.directions import TRAIN_OBJECTIVE
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


class ObjectiveColumnResolver:
    """Resolves the name clash when a user's method logs a metric called `train_objective`.

    That column normally holds the evaluated training loss plus the L2 penalty. Once a hook logs the
    name, the logged values take its place.
    """

    def __init__(self) -> None:
        self._is_logged = False
        self._is_measured = False

    def observe_logs(self, logged: Columns, round_number: int) -> None:
        """Record whether the hooks logged `train_objective`; warn if earlier rounds measured it."""
        if self._is_logged or TRAIN_OBJECTIVE not in logged:
            return
        self._is_logged = True
        if self._is_measured:
            log.warning(
                "the column train_objective holds the method's logged values from round %d on, and"
                " train_loss plus the L2 term in earlier rounds; log another name",
                round_number,
            )

    def filter_scores(self, measured: Columns) -> Columns:
        """Return the columns of an evaluation, without the objective if the hooks log it."""
        if self._is_logged:
            return {name: value for name, value in measured.items() if name != TRAIN_OBJECTIVE}
        self._is_measured |= measured.get(TRAIN_OBJECTIVE) is not None
        return measured
