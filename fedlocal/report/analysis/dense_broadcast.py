"""Note under a table on the methods that communicate differently than in their papers."""

from collections.abc import Sequence

from fedlocal.report.method_names import STRATEGY, TARGET
from fedlocal.report.overrides import get_run_setting_text
from fedlocal.report.printing import DisplayNames
from fedlocal.report.runs import FinishedRun

# In the papers, the workers all-reduce or all-gather their compressed messages.
_DENSE_BROADCAST_STRATEGIES = ("cser", "demo", "power_sgd", "sparse_loco")


def list_dense_broadcast_notes(runs: Sequence[FinishedRun], names: DisplayNames) -> list[str]:
    """Return a report note on methods whose communication cost differs from their papers; else [].

    In the papers of methods such as PowerSGD, workers exchange only compressed messages. Here a
    server broadcasts the model, by default uncompressed. `names` gives the methods' display names.
    """
    methods = dict.fromkeys(
        names.format_value(STRATEGY, get_run_setting_text(run, STRATEGY))
        for run in runs
        if _is_dense_broadcast_variant(run)
    )
    if not methods:
        return []
    return [
        f"{', '.join(methods)}: bytes and simulated seconds are not those of the published method,"
        " whose workers exchange only compressed messages. This variant has a dense broadcast,"
        " unless downlink compresses it."
    ]


def _is_dense_broadcast_variant(run: FinishedRun) -> bool:
    """Return whether a run's strategy broadcasts the full model, unlike its published version.

    This holds for CSER, DeMo, PowerSGD and SparseLoCo, whose papers have no server.
    """
    # A result from Python has no target, only the name that was passed to `save`.
    path = get_run_setting_text(run, TARGET) or f"strategies.{get_run_setting_text(run, STRATEGY)}"
    return path.startswith("strategies.") and path.rpartition(".")[2] in _DENSE_BROADCAST_STRATEGIES
