"""The contenders, and the cases on which each is measured."""

from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

import fedlocal
from benchmarks.gpu_rounds.cases import CASES, AfterRound, Task
from benchmarks.gpu_rounds.with_fedlocal import train_with_fedlocal
from benchmarks.gpu_rounds.with_pfl import train_with_pfl
from benchmarks.gpu_rounds.with_torch import train_on_lanes, train_plainly

# Ours, with their functions in `strategies`.
METHODS = {"fedlocal": "fedavg", "vrl_sgd": "vrl_sgd", "double_compression": "double_compression"}
# The flags of each tuned loop: compiled, and channels-last.
TUNED = {
    "compiled_last": (True, True),
    "compiled": (True, False),
    "graphs_last": (False, True),
    "graphs": (False, False),
}
# Numbers of processes.
PFL = {"pfl": 1, "pfl5": 5}
PFL_CASES = "cnn", "pfl", "resnet18"
# Those that compile come first, so that they start side by side.
CONTENDERS = (*METHODS, *TUNED, "plain", *PFL)


class Cell(NamedTuple):
    """One measurement. A contender of ours may have settings, as in `fedlocal:program=recorded`."""

    case: str
    contender: str

    @property
    def kind(self) -> str:
        return self.contender.partition(":")[0]

    @property
    def process_count(self) -> int:
        return PFL.get(self.kind, 1)

    def applies(self) -> bool:
        """Return whether the contender is measured on this case."""
        if self.kind in PFL:
            return self.case in PFL_CASES and find_spec("pfl") is not None
        if self.kind in METHODS:
            return self.kind == "fedlocal" or self.case == "resnet18"
        return CASES[self.case].has_convolutions or not self.kind.endswith("_last")

    def train(self, task: Task, after_round: AfterRound, rank: int, store: Path) -> None:
        """Train until the process is ended."""
        if self.kind in METHODS:
            settings = parse_settings(self.contender)
            train_with_fedlocal(task, after_round, METHODS[self.kind], **settings)
        elif self.kind in PFL:
            train_with_pfl(task, after_round, rank, self.process_count, store)
        elif self.kind in TUNED:
            train_on_lanes(task, after_round, *TUNED[self.kind])
        else:
            train_plainly(task, after_round)


def parse_settings(contender: str) -> dict[str, Any]:
    """Return the settings of `Vmapped` in a contender's name; raise ValueError for a wrong name."""
    kind, *parts = contender.split(":")
    if kind not in (allowed := METHODS if parts else CONTENDERS):
        raise ValueError(f"the contender {contender} must begin with one of {', '.join(allowed)}")
    pairs = (part.partition("=")[::2] for part in parts)
    settings = {key: int(value) if value.isdigit() else value for key, value in pairs}
    try:
        fedlocal.Vmapped(**settings)
    except TypeError as error:
        raise ValueError(f"the contender {contender} has a wrong setting: {error}") from error
    return settings
