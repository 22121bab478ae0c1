"""Run a case on the device and on the CPU, and compare the results."""

import traceback
from math import inf
from pathlib import Path
from typing import Literal, NamedTuple

import torch
from torch import Tensor

from fedlocal.cli.check.cases import Case
from fedlocal.config.build import build
from fedlocal.config.compose import compose
from fedlocal.objective.precision import comparable
from fedlocal.rounds.progress import initial_progress
from fedlocal.runs.results.result import Result
from fedlocal.runs.results.run_result import result_of
from fedlocal.runs.slot_trainer import run
from fedlocal.runtime.tracing.trace import in_a_line
from fedlocal.utils.determinism import cudnn_mode
from fedlocal.utils.device import has_float64

# Steps are recorded, and captured where the device can, as in every long run.
_RECORDED = "runtime.program=recorded"


class Outcome(NamedTuple):
    """The result of a case.

    Attributes:
        detail: The reason of a failure or a skip; else how the steps were executed.
        difference: Largest difference from the reference, as a share of the case's `tolerance`.
    """

    case: Case
    status: Literal["passed", "failed", "skipped"]
    detail: str
    difference: float = 0.0


def dtype_on(device: torch.device) -> str:
    """Return the name of the dtype in which cases are compared."""
    return "float64" if has_float64(device) else "float32"


def tolerance(dtype: str) -> float:
    """Return the relative difference that a case may have: half of the digits of its dtype."""
    return torch.finfo(getattr(torch, dtype)).eps ** 0.5


def compare(case: Case, device: torch.device) -> Outcome:
    """Run a case with `runtime=vmapped` on the device, and with `runtime=loop` on the CPU."""
    if extra := case.missing_extra:
        return Outcome(case, "skipped", f"needs the extra fedlocal[{extra}]")
    dtype = "float32" if "dtype=float32" in case.needs else dtype_on(device)
    line = f"{case.overrides} dtype={dtype}"
    plain = " ".join(one for one in line.split() if not one.startswith("runtime."))
    try:
        with comparable():
            expected = _result(f"{plain} runtime=loop device=cpu")
            found = _result(f"{_RECORDED} {line} device={device}")
    except Exception as error:
        return Outcome(case, "failed", described(error))
    pairs = zip(_numbers(found, dtype), _numbers(expected, dtype), strict=True)
    difference = max(_difference(*pair) for pair in pairs)
    if difference > tolerance(dtype):
        return Outcome(case, "failed", f"differs by {difference:.1e} in {dtype}")
    return Outcome(case, "passed", found.executor, difference / tolerance(dtype))


def repeats(case: Case, device: torch.device) -> bool:
    """Return whether two runs of a case with the default settings give the same bits."""
    line = f"{_RECORDED} {case.overrides} device={device}"
    return torch.equal(_result(line).params, _result(line).params)


def described(error: Exception) -> str:
    """Return an error in one line, with the last fedlocal frame of its traceback."""
    files = ((Path(one.filename), one.lineno) for one in traceback.extract_tb(error.__traceback__))
    ours = Path(__file__).parents[2]
    places = [f"{f.relative_to(ours).as_posix()}:{n}" for f, n in files if f.is_relative_to(ours)]
    return f"{type(error).__name__} at {places[-1]}: {in_a_line(error)}"


def _result(overrides: str) -> Result:
    job = build(compose(overrides).cfg)
    with cudnn_mode(job.deterministic):
        return result_of(job.slots, run(job.slots, initial_progress(job.slots)))


def _numbers(result: Result, dtype: str) -> list[Tensor]:
    """Return the models and each column of the metrics; in float32 a class may flip by rounding."""
    last = result.history[-1]
    names = [name for name in last if name != "wall_seconds" and last[name] is not None]
    kept = [name for name in names if dtype == "float64" or "loss" in name]
    columns = (torch.tensor(last[name], dtype=torch.float64) for name in kept)
    return [result.params.cpu(), result.client_params.cpu(), *columns]


def _difference(found: Tensor, expected: Tensor) -> float:
    """Return the largest difference relative to the largest value, or to 1; infinite for NaN."""
    apart = torch.where(found == expected, 0, found - expected).abs().nan_to_num(inf, inf).max()
    return float(apart) / max(1.0, float(expected.nan_to_num(0, 0, 0).abs().max()))
