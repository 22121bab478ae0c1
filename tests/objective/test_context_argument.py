"""A loss may have a setting `context` of its own, and asks for what its client knows otherwise."""

import json
from functools import partial
from typing import Any, Optional

import pytest
import torch
from torch.nn import functional as F

from fedlocal import simulate
from fedlocal.jobs.provenance import load_origin, save_origin
from fedlocal.objective.context_argument import CONTEXT_BY_NAME_ATTRIBUTE, takes_context
from fedlocal.objective.loss_context import LossContext
from fedlocal.objective.losses import MOON
from strategies import fedproto, local_sgd
from tests.support.usercode import plain
from tests.support.usercode.context import RUNTIMES, Net, clients

OWN = """
from torch.nn import functional as F

def loss(output, target, context=None):
    plain = F.cross_entropy(output, target)
    return plain if context is None else plain + output.square().mean()
"""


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
def by_text(output, target, context: "LossContext | None" = None): ...
def by_optional(output, target, context: Optional["LossContext"] = None): ...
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


@pytest.mark.extended
def test_a_run_that_began_with_a_context_keeps_it(here, cli):
    (here / "own_loss.py").write_text(OWN)
    command = "dataset=synthetic K=2 H=2 model=logistic device=cpu dtype=float64 loss=own".split()
    command += ["loss._target_=own_loss.loss", "checkpoint.keep=true"]
    former = f"+loss.{CONTEXT_BY_NAME_ATTRIBUTE}=true"

    def end(folder):
        return json.loads((here / folder / "summary.json").read_text())["params_sha256"]

    for folder, *given in (("began", former, "rounds=1"), ("then", former), ("now",)):
        assert cli(*command, "rounds=3", *given, f"hydra.run.dir={folder}").code == 0
    # As fedlocal 0.3 stored it.
    origin = load_origin(here / "began")
    origin.config["loss"].pop(CONTEXT_BY_NAME_ATTRIBUTE)
    given = [one for one in origin.overrides if one != former]
    versions = origin.versions | {"fedlocal": "0.3.0"}
    save_origin(here / "began", origin._replace(overrides=given, versions=versions))
    assert cli("resume=began", "rounds=3").code == 0
    assert end("began") == end("then") != end("now")
