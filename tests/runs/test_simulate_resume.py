"""The checkpoints that `simulate` saves, and the changes that `strict=False` accepts."""

from copy import deepcopy
from dataclasses import asdict, replace

import pytest
import torch
from torch import nn

import fedlocal
import strategies
from fedlocal import Checkpointing
from fedlocal.runs.record.record import MODEL_CONSTANTS, load_record, save_record
from tests.support.versions import clone  # noqa: F401 - a fixture

pytestmark = pytest.mark.extended

X = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))
DATA = X, torch.arange(16) % 2
LENIENT = Checkpointing(strict=False)
PRIVACY = fedlocal.ClientPrivacy(clip=1, noise=5, delta=1e-3)
KINDS = {"strategy": strategies.scaffold(0.1, 1), "method": fedlocal.Method(period=1)}


@pytest.fixture(params=KINDS)
def kind(request):
    return KINDS[request.param]


@pytest.fixture
def train(tmp_path):
    def call(rounds, weights=0, method=None, change=lambda model: None, **options):
        torch.manual_seed(weights)
        model = nn.Sequential(nn.Linear(4, 3), nn.Tanh(), nn.Linear(3, 2))
        change(model)
        method = method or strategies.fedavg(0.1, 1)
        options = {"resume": tmp_path / "run", "device": "cpu", "test": DATA} | options
        return fedlocal.simulate(model, [DATA] * 4, method, rounds, runtime="loop", **options)

    return call


def crash_in(number):
    def crash(row):
        if row["round"] == number:
            raise KeyError

    return crash


@pytest.mark.parametrize(
    ("schedule", "first"),
    [
        (Checkpointing(best="test_loss"), 7),
        (replace(LENIENT, keep=True), 7),
        (deepcopy(LENIENT), 7),
        (Checkpointing(every=4, best="test_loss"), 5),
        (Checkpointing(every=0), 1),
    ],
)
def test_the_usual_interval_applies_unless_one_is_given(train, schedule, first):
    with pytest.raises(KeyError):
        train(12, checkpoint=schedule, on_round=crash_in(7))
    rows = []
    train(12, checkpoint=schedule, on_round=rows.append)
    assert rows[0]["round"] == first


def test_the_fields_of_the_default_schedule_are_plain_values():
    stored = asdict(Checkpointing())
    assert stored["every"] is None and Checkpointing(**stored) == Checkpointing()


def test_a_private_call_without_an_interval_may_have_saved_nothing(train, clone):  # noqa: F811
    given = {"privacy": PRIVACY, "checkpoint": Checkpointing(keep=True)}
    with pytest.raises(KeyError):
        train(8, on_round=crash_in(2), **given)
    clone.pull()
    assert train(8, **given).privacy["restarts"][0]["charged_until"] == 8


def add_buffers(model):
    model.insert(1, nn.BatchNorm1d(3))
    model.register_buffer("mask", torch.ones(3))


def test_other_weights_continue_exactly_if_the_user_allows_them(train, kind, caplog):
    given = {"method": kind, "change": add_buffers, "participation": 0.5}
    whole = train(4, resume=None, **given)
    train(1, **given)
    with pytest.raises(ValueError, match=r"torch.manual_seed.*strict=False\) continues"):
        train(4, 1, **given)
    with pytest.raises(KeyError):
        train(4, 1, checkpoint=replace(LENIENT, every=9), on_round=crash_in(2), **given)
    assert "other initial weights, and continues in round 2" in caplog.text
    train(3, 2, checkpoint=LENIENT, **given)
    resumed = train(4, 2, **given)
    torch.testing.assert_close(resumed.model.state_dict(), whole.model.state_dict(), rtol=0, atol=0)


def test_other_weights_are_refused_without_a_digest_of_the_constants(train, kind, tmp_path, clone):  # noqa: F811
    train(1, method=kind)
    record = load_record(tmp_path / "run/checkpoint")
    del record.settings[MODEL_CONSTANTS]
    save_record(tmp_path / "run/checkpoint", record)
    clone.pull()
    with pytest.raises(ValueError, match="manual_seed"):
        train(2, 1, kind)
    with pytest.raises(ValueError, match="tensors that the checkpoint lacks, may differ"):
        train(2, 1, kind, checkpoint=LENIENT)


UNSTORED = {
    "frozen": lambda model: model[0].requires_grad_(False),
    "buffer": lambda model: model.register_buffer("basis", torch.rand(3)),
    "transient": lambda model: model.register_buffer("basis", torch.rand(3), persistent=False),
    "attribute": lambda model: setattr(model, "bases", [torch.rand(3)]),
    "shape": lambda model: model.append(nn.Linear(2, 2 + torch.initial_seed())),
}


@pytest.mark.parametrize("name", UNSTORED)
def test_other_tensors_that_the_checkpoint_lacks_are_refused(train, kind, name):
    train(1, 0, kind, UNSTORED[name])
    with pytest.raises(ValueError, match=r"cannot continue, because .*the checkpoint lacks"):
        train(2, 1, kind, UNSTORED[name], checkpoint=LENIENT)


class Personal(fedlocal.Method):
    keeps_models = True


@pytest.mark.parametrize(
    ("both", "second", "reason"),
    [
        ({}, {"rounds": 1}, "has no rounds left"),
        ({"privacy": PRIVACY}, {"checkpoint": None}, "the run is private"),
        ({"method": Personal(), "participation": 0.5}, {}, "have not trained yet"),
        ({}, {"seed": 1}, "seed: 0 -> 1"),
        ({}, {"test": (X + 1, DATA[1])}, "the data differ"),
    ],
)
def test_other_weights_do_not_excuse_another_run(train, both, second, reason):
    train(1, **both)
    with pytest.raises(ValueError, match=reason):
        train(**{"rounds": 2, "weights": 1, "checkpoint": LENIENT} | both | second)


def name_model(name):
    return lambda model: setattr(model, "name", name)


def test_another_attribute_warns_if_the_user_allows_it(train, kind, caplog):
    train(1, 0, kind, name_model("a"))
    with pytest.raises(ValueError, match=r"model.name.*Checkpointing\(strict=False\) declares"):
        train(2, 0, kind, name_model("b"))
    train(2, 0, kind, name_model("b"), checkpoint=LENIENT)
    assert "changes from round 2 on: model.name" in caplog.text
    train(2, 0, kind, name_model("c"), checkpoint=LENIENT)
    assert "despite changes: model.name" in caplog.text
    with pytest.raises(ValueError, match=r"other layers.*another folder$"):
        train(3, 0, kind, lambda model: model.append(nn.ReLU()), checkpoint=LENIENT)


def test_a_private_run_is_not_advised_to_accept_another_attribute(train):
    train(1, change=name_model("a"), privacy=PRIVACY)
    with pytest.raises(ValueError, match=r"other layers.*another folder$"):
        train(2, change=name_model("b"), privacy=PRIVACY)


NAMED = """
import os, torch
def build(shape, outputs):
    model = torch.nn.Linear(shape[0], outputs)
    model.name = os.environ["MODEL_NAME"]
    return model
"""


def test_the_command_accepts_another_attribute_too(cli, here, monkeypatch):
    (here / "named.py").write_text(NAMED)
    monkeypatch.setenv("MODEL_NAME", "a")
    run = "dataset=synthetic model=own model._target_=named.build K=2 H=1 rounds=1 runtime=loop"
    assert cli(*run.split(), "hydra.run.dir=run").code == 0
    monkeypatch.setenv("MODEL_NAME", "b")
    assert "checkpoint.strict=false declares" in cli("resume=run", "rounds=2").refused
    for rounds, warning in ((1, "despite changes"), (2, "from round 2 on")):
        outcome = cli("resume=run", f"rounds={rounds}", "checkpoint.strict=false")
        assert outcome.code == 0 and f"{warning}: model.name" in outcome.out + outcome.err
