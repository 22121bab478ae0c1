"""Components that keep a state between rounds."""

from dataclasses import dataclass
from typing import ClassVar

from fedlocal.slots import Correction
from tests.support.manual_examples import LEARNING

# The example of docs/reference/examples.md.
exec(LEARNING, learning := {"__name__": __name__})
HighestLoss = learning["HighestLoss"]


@dataclass(frozen=True)
class SecondModel(Correction):
    """Ditto as a correction, whose state takes steps."""

    lr: float
    pull: float
    updates_state: ClassVar[bool] = True

    def init(self, x):
        return x

    def correct(self, grad, x, state, view):
        step = view.gradient(state) + self.pull * (state - view.start)
        return grad, state - self.lr * step
