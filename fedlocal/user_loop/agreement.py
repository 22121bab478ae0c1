"""Check that all ranks make the same call, and share what their round must have in common."""

from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum
from typing import Any, NamedTuple

import numpy as np
import torch

from fedlocal.rounds.ranks.group import Ranks
from fedlocal.user_loop.groups import WorkerGroups, gather_objects
from fedlocal.user_loop.optimizer import RoundSteps
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.run_warnings import warn

# A GradScaler may skip about 16 steps at the start.
_MIN_SKIPPED_STEPS_FOR_WARNING = 32


class Call(IntEnum):
    """The methods of a `Synchronizer` that communicate, under their names."""

    step = 0
    finish = 1
    global_model = 2


class CommonRound(NamedTuple):
    """The values with which a worker ends a round.

    Attributes:
        rates: The learning rate of each step, averaged over the ranks that took it, [H]. With
            separate rates, one skipped step would move the fixed point of a drift correction.
        gains: The factors of momentum on these steps, averaged likewise, [H].
        proximal_length: The distance of the steps along a constant gradient of 1, with the
            proximal term, averaged over all ranks.
        loss_sum: The sum of the steps' losses, averaged over the ranks of this worker.
        buffer_changes: Whether any rank has changed each buffer that was constant so far.
    """

    rates: FloatArray
    gains: FloatArray
    proximal_length: float
    loss_sum: float
    buffer_changes: list[bool]


class RoundAgreement:
    """Exchanges a small report between all ranks before each transfer, and warns of mistakes.

    Attributes:
        compares_workers: Whether the next report needs the checksum of the local model.
    """

    def __init__(self, groups: WorkerGroups) -> None:
        self._groups = groups
        self.compares_workers = groups.workers.size > 1
        self._num_steps = 0
        self._num_skipped = 0
        self._warnings = set[str]()

    def agree(
        self,
        call: Call,
        round_index: int,
        period: int,
        steps: RoundSteps,
        buffer_changes: Sequence[bool],
        checksums: tuple[int, int],
    ) -> CommonRound:
        """Wait for all ranks, and return the common values of their steps.

        Args:
            call: The method that this rank is in.
            round_index: The index of the current round.
            period: Its planned number of steps.
            steps: This rank's steps in it.
            buffer_changes: Whether this rank has changed each buffer that was constant so far.
            checksums: Checksums of this rank's global model and local model.

        Raises:
            RuntimeError: The ranks are in different methods, or at different steps.
        """
        count = len(steps.rates)
        fields = [
            ("call", "<i8"),
            ("steps", "<i8"),
            ("proximal_length", "<f8"),
            ("loss_sum", "<f8"),
            ("checksums", "<i8", (2,)),
            ("rates", "<f8", (period,)),
            ("gains", "<f8", (period,)),
            ("buffer_changes", "?", (len(buffer_changes),)),
        ]
        report = np.zeros(1, np.dtype(fields))
        report["call"] = call
        report["steps"] = count
        report["proximal_length"] = steps.proximal_length
        report["loss_sum"] = steps.loss_sum
        report["checksums"] = checksums
        report["rates"][0, :count] = steps.rates
        report["gains"][0, :count] = steps.gains
        report["buffer_changes"] = buffer_changes

        ranks = self._groups.everyone
        payload = torch.from_numpy(report.view(np.uint8))
        parts = ranks.start_gathering_bytes(payload, [len(payload)] * ranks.size)()
        reports = torch.cat(parts).numpy().view(report.dtype)
        _check_same_call(reports, round_index)

        by_worker = reports.reshape(-1, self._groups.ranks_per_worker)
        rates = reports["rates"][:, :count]
        if call is not Call.global_model:
            self._warn_of_skipped_steps(rates)
            self._warn_of_checksums(by_worker["checksums"], has_moved=bool((rates > 0).any()))
        return CommonRound(
            rates=_average_taken_steps(rates),
            gains=_average_taken_steps(reports["gains"][:, :count]),
            proximal_length=float(reports["proximal_length"].mean()),
            loss_sum=float(by_worker["loss_sum"][self._groups.workers.rank].mean()),
            buffer_changes=[bool(column.any()) for column in reports["buffer_changes"].T],
        )

    def _warn_of_skipped_steps(self, rates: FloatArray) -> None:
        self._num_steps += rates.shape[1]
        self._num_skipped += int(np.isnan(rates).all(0).sum())
        if self._num_skipped >= max(_MIN_SKIPPED_STEPS_FOR_WARNING, self._num_steps / 2):
            self._warn_once(
                "at least half of the calls of sync.step() followed no optimizer step, so rounds"
                " are shorter than the period; with gradient accumulation, call it only after the"
                " last batch"
            )

    def _warn_of_checksums(self, checksums: np.ndarray, has_moved: bool) -> None:
        """Warn of unexpected checksums [workers, ranks of a worker, 2]."""
        global_models_agree, local_models_agree = (checksums == checksums[0]).all((0, 1))
        if not global_models_agree:
            self._warn_once(
                "the workers have computed different global models. Different processors round"
                " differently; on equal ones, a component of the strategy is not deterministic"
            )
        if self.compares_workers and has_moved:
            self.compares_workers = False
            if local_models_agree:
                self._warn_once(
                    "all workers have taken identical steps. Give each rank different data, and"
                    " pass the DDP wrapper to synchronize, not its .module"
                )

    def _warn_once(self, message: str) -> None:
        if message not in self._warnings and self._groups.everyone.rank == 0:
            warn(message, stacklevel=2)
        self._warnings.add(message)


def check_on_all_ranks[T](
    ranks: Ranks, prepare: Callable[[], tuple[T, Mapping[str, Any]]], advice: str
) -> T:
    """Call `prepare`, and raise ValueError on all ranks if it fails or differs on any.

    Args:
        ranks: All ranks, which must call this together.
        prepare: Returns a result, and named values that must be equal on all ranks.
        advice: The remedy for values that differ.
    """
    try:
        result, values = prepare()
    except ValueError as error:
        gather_objects(ranks, str(error))
        raise
    outcomes = gather_objects(ranks, values)
    for rank, outcome in enumerate(outcomes):
        if isinstance(outcome, str):
            raise ValueError(f"on rank {rank}, {outcome}")
    for rank, outcome in enumerate(outcomes):
        if difference := describe_difference(outcome, outcomes[0], "on rank 0"):
            raise ValueError(f"on rank {rank}, {difference}; {advice}")
    return result


def describe_difference(values: Mapping[str, Any], other: Mapping[str, Any], place: str) -> str:
    """Name the first value that differs from the `other` one, at `place`; "" if none does.

    >>> describe_difference({"seed": 1}, {"seed": 0}, "on rank 0")
    'seed is 1, but 0 on rank 0'
    """
    for key in {**values, **other}:
        if values.get(key) != other.get(key):
            return f"{key} is {values.get(key, 'absent')}, but {other.get(key, 'absent')} {place}"
    return ""


def _check_same_call(reports: np.ndarray, round_index: int) -> None:
    calls = [
        f"sync.{Call(report['call']).name}() after {report['steps']} steps" for report in reports
    ]
    for rank, call in enumerate(calls):
        if call != calls[0]:
            advice = "all ranks must take equally many steps, as with a DistributedSampler"
            if Call.global_model in reports["call"]:
                advice = "with this method, all ranks must call sync.global_model() together"
            raise RuntimeError(
                f"in round {round_index + 1}, rank 0 is in {calls[0]}, but rank {rank} is in"
                f" {call}; {advice}"
            )


def _average_taken_steps(values: FloatArray) -> FloatArray:
    """Average [ranks, H] over the ranks that are not NaN; 0 where all are."""
    return np.nansum(values, 0) / np.maximum(1, np.isfinite(values).sum(0))
