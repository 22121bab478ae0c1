"""A loss may have a setting `context` of its own, and asks for what its client knows otherwise."""

from functools import partial
from typing import Any

import pytest
import torch
from torch.nn import functional as F

from fedlocal import MOON, LossContext, simulate
from fedlocal.objective.loss_context import takes_context
from strategies import fedproto, local_sgd
from tests.support.usercode import plain
from tests.support.usercode.context import RUNTIMES, Net, clients


def own(output, target, context=None):
    plain = F.cross_entropy(output, target)
    return plain if context is None else plain + output.square().mean()


@pytest.mark.extended
@pytest.mark.each_value(keep=["direct-fedproto"])
@pytest.mark.parametrize("method", [local_sgd, fedproto])
@pytest.mark.parametrize(
    "runtime",
    [pytest.param(one, marks=pytest.mark.slow if one == "loop" else ()) for one in RUNTIMES],
)
def test_a_setting_of_its_own_is_left_out(method, runtime, caplog):
    ends = []
    for loss in (own, F.cross_entropy):
        model = plain.seeded(Net)
        given = {"loss": loss, "runtime": RUNTIMES[runtime], "device": "cpu"}
        result = simulate(model, clients(), method(0.1, 3), 3, 4, **given)
        ends.append((result.params, result.history[-1]["train_loss"]))
    assert torch.equal(ends[0][0], ends[1][0]) and ends[0][1] == ends[1][1]
    lines = [record.getMessage() for record in caplog.records if "context" in record.getMessage()]
    assert lines == [
        "loss own: its optional argument context is treated as an ordinary setting; annotate the"
        " argument as LossContext to receive the client's context"
    ]


def by_type(output, target, known: LossContext | None = None): ...
def by_text(output, target, context: LossContext | None = None): ...
def by_optional(output, target, context: LossContext | None = None): ...
def by_any(output, target, context: Any = None): ...
def other_type(output, target, context: dict | None = None): ...
def other_place(output, target, weight=1.0, context: LossContext | None = None): ...


class Drawn(MOON):
    def forward(self, output, target, context=None):
        return super().forward(output, target, context)


def test_who_asks():
    for loss in (by_type, by_text, by_optional, by_any, MOON(), Drawn()):
        assert takes_context(loss), loss
    bound = partial(by_any, context=3)
    for loss in (own, other_type, partial(own, context=3), bound, F.cross_entropy):
        assert not takes_context(loss), loss
    with pytest.raises(
        ValueError, match=r"other_place has its LossContext in a position other than"
    ):
        takes_context(other_place)
