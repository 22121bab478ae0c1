"""A user's own hooks under the run's optimizer and conditions."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace

import pytest
import torch
from torch import nn

import fedlocal
import strategies
from fedlocal import LabelFlip, Method, SignFlip
from fedlocal.builders.components import build_user_method
from fedlocal.settings.compose import compose
from fedlocal.slots.compress import ErrorFeedback, TopK
from fedlocal.slots.inner import SGD, Adam, InverseTimeRate, Momentum
from tests.support.equal_weights import scaffold
from tests.support.methods.problem import (
    BATCH,
    SEED,
    assert_close,
    create_mlp,
    draw_clients,
    load_example,
    read_column,
    run,
)

pytestmark = pytest.mark.extended

RATE, H = InverseTimeRate(0.2, 2), 3
RATES = RATE.at(0, 0, 30).tolist()
ONE = draw_clients()[:1]


def define(**hooks):
    return type("Mine", (Method,), hooks)(period=H)


def take_steps(client, optimizer):
    for x, y in client.batches():
        optimizer.zero_grad()
        client.loss(client.model(x), y).backward()
        optimizer.step()
    return client.model.state_dict()


def train_alone(self, client, message):
    client.model.load_state_dict(message)
    return take_steps(client, torch.optim.SGD(client.model.parameters(), self.lr))


@pytest.mark.parametrize("nesterov", [pytest.param(False, marks=pytest.mark.slow), True])
def test_the_gallerys_scaffold_equals_the_built_in_one(nesterov):
    options = {"momentum": 0.8, "nesterov": nesterov, "weight_decay": 0.05}
    settings = {"model": create_mlp(nn.BatchNorm1d(8)), "clip_norm": 0.5, "participation": 0.5}
    expected = run(scaffold(RATE, H, **options), rounds=5, **settings)
    for method in (load_example("scaffold_method").Scaffold, scaffold):
        found = run(method(period=H), rounds=5, inner=Momentum(RATE, **options), **settings)
        assert_close(found.model.state_dict(), expected.model.state_dict())
        assert read_column(found, "lr") == read_column(expected, "lr")


class Keeping(Method):
    def setup_client(self, client):
        body, head = client.model[0].parameters(), client.model[-1].parameters()
        groups = [{"params": body}, {"params": head, "lr": client.lr / 2}]
        client.state["optimizer"] = client.optimizer(groups)

    def train(self, client, message):
        client.model.load_state_dict(message)
        return take_steps(client, client.state["optimizer"])


@pytest.mark.parametrize("kind", [Momentum, Adam])
def test_a_kept_optimizer_equals_a_plain_loop_after_a_resume(kind, tmp_path):
    model, pool, rates = create_mlp(), fedlocal.Clients.of(ONE), iter(RATES)
    groups = [{"params": model[at].parameters()} for at in (0, -1)]
    plain = torch.optim.Adam(groups) if kind is Adam else torch.optim.SGD(groups, momentum=0.9)
    for rows in (rows for t in range(3) for rows in pool.batches(0, H, BATCH, SEED, t)):
        plain.zero_grad()
        nn.functional.cross_entropy(model(pool.x[rows]), pool.y[rows]).backward()
        norm = sum(p.grad.square().sum() for p in model.parameters()).sqrt()
        for p in model.parameters():
            p.grad *= min(1, 0.3 / norm)
        groups[0]["lr"] = next(rates)
        groups[1]["lr"] = groups[0]["lr"] / 2
        plain.step()
    stored = {
        "resume": tmp_path,
        "checkpoint": fedlocal.Checkpointing(1, keep=True),
        "clip_norm": 0.3,
        "batch_order": "round",
    }
    for rounds in (1, 3):
        found = run(Keeping(period=H), None, ONE, rounds, inner=kind(RATE), **stored)
    assert_close(found.model.state_dict(), model.state_dict(), 1e-12)
    assert found.client_states[0]["optimizer"].state
    with pytest.raises(ValueError, match="another run"):
        run(Keeping(period=H), None, ONE, 4, inner=kind(RATE), **stored | {"clip_norm": None})


@pytest.mark.parametrize("optimizers", [0, 1, 2])
def test_rates_advance_once_per_step(optimizers):
    seen = []

    def train(self, client, message):
        list(client.batches(all_examples=True))
        for _ in range(2):
            each = [client.optimizer() for _ in range(optimizers)]
            for _ in client.batches():
                rates = {client.lr, *(one.param_groups[0]["lr"] for one in each)}
                for one in each:
                    one.step()
                seen.extend(rates | {client.lr})
        return message

    result = run(define(train=train), None, ONE, 2, inner=SGD(RATE))
    assert seen == RATES[:12]
    assert read_column(result, "lr") == pytest.approx([sum(seen[:6]) / 6, sum(seen[6:]) / 6])


def test_the_step_sum_is_the_move_of_a_constant_gradient():
    calls = []

    def setup_client(self, client):
        client.state["optimizer"] = client.optimizer()

    def train(self, client, message):
        optimizer, bias = client.state["optimizer"], client.model[0].bias
        before = bias[0].item()
        with optimizer.register_step_post_hook(lambda *_: calls.append(1)):
            for _ in client.batches():
                optimizer.step(lambda: setattr(bias, "grad", torch.ones_like(bias)))
        client.log(ratio=(before - bias[0]) / optimizer.step_sum)
        return message

    method = define(setup_client=setup_client, train=train)
    result = run(method, None, ONE, inner=Momentum(RATE))
    assert read_column(result, "ratio") == pytest.approx([1] * 3) and len(calls) == 3 * H
    with pytest.raises(ValueError, match="step_sum needs SGD"):
        run(method, inner=Adam(0.1))


@pytest.mark.parametrize("idiom", ["reloaded", "second_model", "thread"])
def test_idioms_keep_the_schedule(idiom):
    def train(self, client, message):
        if idiom == "thread":
            with ThreadPoolExecutor() as pool:
                return pool.submit(Method.train, self, client, message).result()
        client.model.load_state_dict(message)
        optimizer = client.optimizer()
        if idiom == "reloaded" and client.state:
            optimizer.load_state_dict(client.state)
            optimizer.param_groups[0]["lr"] = client.lr
        reply = take_steps(client, optimizer)
        client.state.update(optimizer.state_dict())
        if idiom == "second_model":
            take_steps(client, client.optimizer(client.new_model(0).parameters()))
        return reply

    # In a sequence that continues across rounds, the second model's batches move the position.
    order = "round" if idiom == "second_model" else "auto"
    found = run(define(train=train), inner=SGD(RATE), batch_order=order)
    expected = run(strategies.fedavg(RATE, H), batch_order=order)
    assert_close(found.params, expected.params)
    assert read_column(found, "lr") == read_column(expected, "lr")


def test_a_fixed_rate_cannot_replace_the_schedule():
    def train(self, client, message):
        client.model.load_state_dict(message)
        groups = [{"params": client.model.parameters(), "lr": self.lr / 2}]
        return take_steps(client, client.optimizer(groups))

    assert run(define(train=train), inner=SGD(0.6)).params.equal(run(Method(0.3, H)).params)
    with pytest.raises(ValueError, match=r"lr=0\.1 would replace the run's rate"):
        run(define(train=train), inner=SGD(RATE))


def test_the_column_has_the_rates_that_were_read():
    def train(self, client, message):
        return take_steps(client, torch.optim.SGD(client.model.parameters(), client.lr))

    assert read_column(run(define(train=train), inner=SGD(RATE)), "lr") == RATES[:9:H]


def test_inner_names_what_it_replaces():
    with pytest.warns(UserWarning, match=r"replaces the method's momentum=0\.9"):
        run(strategies.fedavg(period=1, momentum=0.9), inner=SGD(0.1))


def test_unused_settings_stop_the_first_round():
    rows, inner = [], Momentum(RATE, weight_decay=0.1)
    with pytest.raises(ValueError, match=r"momentum=0.9, weight_decay=0.1, clip_norm=1, rate=Inv"):
        run(define(train=train_alone), inner=inner, clip_norm=1, on_round=rows.append)
    assert not rows
    idle = define(train=lambda self, client, message: client.optimizer() and client.lr and message)
    with pytest.raises(ValueError, match="first round: inner=adam had no effect"):
        run(idle, inner=Adam(RATE))


def test_a_copy_of_the_method_trains_with_its_own_rate():
    method = define(train=lambda self, *given: Method.train(replace(self, lr=0.3), *given))
    assert run(method).params.equal(run(Method(0.3, H)).params)


@dataclass
class WithField(Method):
    momentum: float = 0.5


class Popping(Method):
    def __init__(self, **settings):
        self.beta = settings.pop("momentum")
        super().__init__(**settings)


def test_a_class_keeps_its_own_momentum():
    with pytest.warns(UserWarning, match="momentum is a setting of this class"):
        assert run(WithField(period=H)).params.equal(run(Method(period=H)).params)
    for name in ("WithField", "Popping"):
        line = f"strategy={__name__}.{name} strategy.momentum=0.9 strategy.weight_decay=0.2"
        method, protocol = build_user_method(compose(line).cfg)
        assert 0.9 in vars(method).values() and protocol.inner == SGD(1.0, "reset", 0.2)


def test_own_hooks_get_compressed_and_forged_updates():
    settings = {"uplink": ErrorFeedback(TopK(0.2)), "attack": SignFlip(clients=[1])}
    expected = run(strategies.fedavg(period=H), **settings)
    aggregate = load_example("fedavg_method").FedAvg.aggregate
    for method in (define(train=train_alone), define(aggregate=aggregate)):
        found = run(method, **settings)
        assert_close(found.params, expected.params)
        assert found.client_states == [{}] * 4
    with pytest.raises(ValueError, match=r"uplink cannot apply .* Nor can attack"):
        run(define(train=train_alone, aggregate=aggregate), **settings)


@pytest.mark.parametrize("setting", [{"uplink": TopK(0.5)}, {"attack": SignFlip(from_round=9)}])
def test_an_update_must_hold_what_was_trained(setting):
    with pytest.raises(
        ValueError, match=r"round 1: the reply lacks the trained parameter 0\.weight"
    ):
        run(define(train=lambda self, client, message: {"0.bias": message["0.bias"]}), **setting)
    unfreezing = define(setup_client=lambda self, client: client.model.requires_grad_())
    with pytest.raises(ValueError, match=r"the reply changes 0\.weight"):
        run(unfreezing, frozen=["0"], **setting)


def test_a_bfloat16_model_takes_the_protocol():
    settings = {"uplink": TopK(1.0), "attack": SignFlip(clients=[0]), "clip_norm": 1}
    wide, narrow = (
        run(define(), create_mlp().to(d), **settings) for d in (torch.float, torch.bfloat16)
    )
    assert narrow.params.dtype == torch.bfloat16
    assert_close(narrow.params.float(), wide.params, torch.finfo(torch.bfloat16).eps)


def test_poisoned_clients_with_their_own_models_are_left_out_of_the_means():
    alone = define(keeps_models=True, broadcast=lambda *_: None)
    *honest, (x, y) = draw_clients()
    attacked = run(alone, attack=LabelFlip(clients=[3]))
    flipped = run(alone, clients=[*honest, (x, 2 - y)]).client_model(3)
    assert_close(attacked.client_model(3).state_dict(), flipped.state_dict(), 0)
    expected = run(alone, clients=honest)
    for column in ("local_loss", "train_loss", "test_loss"):
        assert read_column(attacked, column) == read_column(expected, column)


def test_an_optimizer_of_torch_is_no_component():
    with pytest.raises(ValueError, match="got RMSprop; to use an optimizer of torch"):
        replace(strategies.fedavg(), inner=torch.optim.RMSprop)
