"""Select the values of a private run that may go to a tracker, or onto a page for others."""

from collections.abc import Mapping, Sequence
from typing import Any

from fedlocal.report.runs import FinishedRun
from fedlocal.utils.flat_config import uses_differential_privacy

# Key of the evaluation sets that hold no client's examples, in a summary and for trackers.
PUBLIC_SETS = "public_sets"
# Entries of a row or a summary that follow from the settings and the noisy model alone.
_SAFE_KEYS = (
    "round", "epsilon", "privacy", "name", "overrides", "choices", "config", "versions", "seed",
    "num_parameters", "params_sha256",
)  # fmt: skip


def select_public_values(values: Mapping[str, Any], public_sets: Sequence[str]) -> dict[str, Any]:
    """Return the entries of a row or a summary that show no client's data, nor who took part."""
    scores = tuple(f"{prefix}{name}_" for name in public_sets for prefix in ("", "best_"))
    return {key: one for key, one in values.items() if key in _SAFE_KEYS or key.startswith(scores)}


def is_private_run(run: FinishedRun) -> bool:
    """Return whether a run, finished or not, uses differential privacy."""
    config = run.summary.get("config") or {}
    return bool(run.summary.get("privacy")) or uses_differential_privacy(config)


def protects_clients(run: FinishedRun) -> bool:
    """Return whether a run is private, and no simulation that `privacy.seed` marks."""
    caveat = str((run.summary.get("privacy") or {}).get("caveat"))
    is_simulation = "privacy.seed" in caveat or run.settings.get("privacy.seed", "").isdecimal()
    return is_private_run(run) and not is_simulation


def restrict_runs(runs: Sequence[FinishedRun]) -> list[FinishedRun]:
    """Return the runs with only those values that each private one among them may disclose.

    The runs without privacy are restricted too, since they may measure the same clients. A run
    that has not recorded its public sets has none.
    """
    recorded = [{*run.summary.get(PUBLIC_SETS, ())} for run in filter(protects_clients, runs)]
    sets = sorted(set[str].intersection(*recorded))
    return [
        run._replace(
            history=[select_public_values(row, sets) for row in run.history],
            summary=select_public_values(run.summary, sets),
        )
        for run in runs
    ]
