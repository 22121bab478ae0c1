"""A mistake in a `fedlocal.Method` gets one line with the hook, the client and the round."""

import re
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from torch import nn

import fedlocal
import strategies
from fedlocal import Method
from fedlocal.slots.mixing import TrimmedMean
from tests.support.methods.problem import create_mlp, draw_clients, run


def define(**members):
    return type("Mine", (Method,), members)(period=1)


def keep(value):
    def train(self, client, message):
        if (client.id, client.round) == (1, 2):
            client.state["kept"] = value
        return message

    return train


def count_on_self(self, *arguments):
    self.calls = 1


def replace_model(self, server, replies):
    server.model = create_mlp()


def grow_model(self, client, message):
    client.model.append(nn.Linear(3, 3))


def draw_twice(self, client, message):
    batches = client.batches()
    return [y for _ in range(2) for _, y in batches]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("members", "message"),
    [
        ({"train": lambda s, c, m: c.model}, "train, client 0, round 1: the reply .* state_dict"),
        ({"train": lambda s, c, m: {"a": [np.ones(2)]}}, r"train.*reply\['a'\]\[0\] .* ndarray"),
        ({"train": lambda s, c, m: {0.5: 1}}, "train, client 0, round 1: .* key of type float"),
        ({"broadcast": lambda s, server, k: {k}}, "broadcast, client 0, round 1: .* type set"),
        ({"train": keep(nn.Linear(1, 1))}, r"train, client 1, round 2: .*\['kept'\].*setup_client"),
        ({"train": keep({"f": print})}, r"train, client 1, round 2: client.state\['kept'\]\['f'\]"),
        ({"train": count_on_self}, "train, client 0, round 1: .*calls has changed.* client.state"),
        ({"aggregate": count_on_self}, "aggregate, round 1: .*calls has changed.* server.state"),
        ({"seen": [], "train": lambda s, c, m: s.seen.append(1)}, "train.*seen has changed"),
        ({"aggregate": replace_model}, "aggregate, round 1: server.model cannot be assigned"),
        ({"aggregate": lambda s, server, r: dict(r)}, "aggregate, round 1: it returned a dict"),
        ({"aggregate": lambda s, server, r: [*r, *r]}, r"aggregate, round 1: .*dict\(replies\)"),
        ({"train": lambda s, c, m: [m]}, "aggregate, round 1: the reply of client 0 is a list"),
        ({"train": lambda s, c, m: c.log(size=torch.ones(2))}, "train.*size .* one number"),
        ({"train": lambda s, c, m: c.log(test_accuracy=1)}, "train.*'test_accuracy'"),
        ({"train": lambda s, c, m: c.public[0].zero_()}, "train, client 0.*public data.*clone"),
        ({"train": lambda s, c: None}, r"train must take \(self, client, message\)"),
        ({"train": lambda s, c, m: c.new_model(4)}, "train.*the clients are 0 to 3"),
        ({"train": draw_twice}, "train, client 0, round 1: these batches are used up"),
        ({"evaluate": lambda s, model, batches: 0.5}, "evaluate, round 1: it returned 0.5"),
        ({"keeps_models": True, "train": grow_model}, "train.*3.weight of client.model was added"),
    ],
)
def test_one_line_names_the_place(members, message):
    with pytest.raises(ValueError, match=rf"^Mine\.{message}") as raised:
        run(define(**members), public=torch.ones(2, 5))
    assert "\n" not in str(raised.value)


def test_an_exception_keeps_its_type_and_frames_even_if_aggregate_catches_it():
    def train(self, client, message):
        return message["missing"]

    def aggregate(self, server, replies):
        with pytest.raises(KeyError):
            dict(replies)

    with pytest.raises(KeyError) as raised:
        run(define(train=train, aggregate=aggregate))
    assert raised.value.__notes__ == ["in Mine.train, client 0, round 1"]
    assert raised.traceback[-1].name == "train"


@pytest.mark.extended
@pytest.mark.parametrize(
    ("members", "message"),
    [
        ({"agregate": lambda *_: None}, "agregate.*aggregate"),
        ({"setup_clients": lambda *_: None}, "setup_clients.*setup_client"),
        ({"keep_models": True}, "keep_models.*keeps_models"),
        ({"train": lambda *_: None}, "no reply of Mine.train has weights"),
        ({"lr": 0.5}, "Mine.lr has no effect"),
    ],
)
def test_a_member_without_effect_gets_a_warning(members, message):
    with pytest.warns(UserWarning, match=message):
        run(define(**members), rounds=1)


@pytest.mark.parametrize(
    "setting",
    [
        {"privacy": fedlocal.ClientPrivacy(clip=1, noise=1)},
        {"mixing": TrimmedMean()},
        {"precision": "bf16"},
        {"personal": ["0"]},
        {"l2": 0.1},
        {"diagnostics": True},
        {"guard": fedlocal.Guard("clip", factor=2.0)},
    ],
    ids=lambda setting: next(iter(setting)),
)
def test_a_setting_that_cannot_apply_is_refused_with_the_reason(setting):
    with pytest.raises(ValueError, match=rf"{next(iter(setting))}\S* cannot apply .* Mine: \w+"):
        run(define(), **setting)


def test_a_constructor_must_pass_on_the_settings():
    class Forgetful(Method):
        def __init__(self, mu=1):
            self.mu = mu

    with pytest.raises(ValueError, match=re.escape("super().__init__(**settings)")):
        run(Forgetful())
    with pytest.raises(ValueError, match=re.escape("write Forgetful(lr=0.1)")):
        run(Forgetful)


def test_a_function_for_the_model_must_take_the_clients_id():
    with pytest.raises(ValueError, match="a function of the client's id alone"):
        run(Method(), lambda: create_mlp())


def test_a_loss_that_broadcasts_is_refused():
    clients = [(x, x.sum(1)) for x, _ in draw_clients()]
    with pytest.raises(ValueError, match=r"broadcast to a square.*unsqueeze"):
        run(
            define(), nn.Linear(5, 1), clients, test=None, loss=lambda a, b: (a - b).square().mean()
        )


def test_a_subclass_may_be_a_dataclass_with_other_defaults():
    @dataclass
    class Mine(Method):
        lr: float = 0.5

    assert run(Mine(), rounds=1).history[0]["lr"] == 0.5


def test_built_in_methods_say_what_they_do_not_read():
    with pytest.warns(UserWarning, match="public data are ignored"):
        run(strategies.fedavg(period=1), rounds=1, public=torch.zeros(2, 5))
    with pytest.raises(ValueError, match=r"fedlocal\.Method"):
        run(strategies.fedavg(), lambda client_id: create_mlp())
