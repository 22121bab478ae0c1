"""What the hooks of a `fedlocal.Method` see, and what their messages cost."""

import pickle
import random
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from torch import nn

import fedlocal
import strategies
from fedlocal import Method
from tests.support.methods.problem import (
    SIZES,
    TEST,
    assert_close,
    create_mlp,
    draw_clients,
    draw_examples,
    drop_times,
    read_column,
    run,
)

pytestmark = pytest.mark.extended


def test_hooks_run_once_and_in_order():
    calls = []

    class Recording(Method):
        def setup_server(self, server):
            calls.append(("setup_server", server.round, server.num_examples))

        def broadcast(self, server, client_id):
            calls.append(("broadcast", server.round, client_id))

        def train(self, client, message):
            calls.append(("train", client.round, client.id, client.num_examples))
            return client.id

        def aggregate(self, server, replies):
            assert len(replies) == 4
            calls.append(("aggregate", server.selected, [*replies]))

    run(Recording(), rounds=1)
    assert calls == [
        ("setup_server", 0, SIZES),
        *(("broadcast", 1, k) for k in range(4)),
        *(("train", 1, k, size) for k, size in enumerate(SIZES)),
        ("aggregate", [0, 1, 2, 3], [(k, k) for k in range(4)]),
    ]


def test_receivers_get_copies_from_before_aggregate():
    class Overwriting(Method):
        def setup_server(self, server):
            server.state["total"] = torch.ones(2)

        def broadcast(self, server, client_id):
            return {3: [server.state["total"], ("text", None, 1.5, True)]}

        def train(self, client, message):
            assert message[3][1] == ("text", None, 1.5, True)
            client.state["last"] = message[3][0].mul_(2)
            return client.state["last"]

        def aggregate(self, server, replies):
            for _, reply in replies:
                server.state["total"] += reply
                reply.zero_()

    result = run(Overwriting(), rounds=2)
    assert result.server_state["total"].tolist() == [81, 81]
    assert [state["last"].tolist() for state in result.client_states] == [[18, 18]] * 4


def test_the_working_model_has_nothing_of_another_client():
    initial = create_mlp(nn.BatchNorm1d(8), nn.Dropout(0.25))

    class Careless(Method):
        def train(self, client, message):
            model, x = client.model, TEST[0]
            assert_close(model.state_dict(), initial.state_dict(), atol=0)
            assert all(p.requires_grad and p.grad is None for p in model.parameters())
            assert model[2].p == 0.25 and model[1].training and isinstance(model[3], nn.Tanh)
            assert model(x).any() and torch.autograd.grad(model(x).sum(), model[4].bias)[0].all()
            super().train(client, message)
            model[0].weight.data = model[0].weight.data + 1
            model[0].requires_grad_(False)
            model[2].p, model[3] = 0.5, nn.ReLU()
            model[4].bias.register_hook(torch.zeros_like)
            model.eval().register_forward_hook(lambda module, inputs, output: 0 * output)
            return message

    assert run(Careless(period=2), initial).history[-1]["local_steps"] == 6


def test_kept_models_are_those_of_local_training():
    class Alone(Method):
        keeps_models = True

        def broadcast(self, server, client_id):
            return None

    settings = {"evaluate": fedlocal.Evaluate(clients=True)}
    result, builtin = run(Alone(0.2, 3), **settings), run(strategies.local_only(0.2, 3), **settings)
    for k in range(4):
        assert_close(result.client_model(k).state_dict(), builtin.client_model(k).state_dict())
    for name in ("client_accuracy_mean", "client_loss_max", "client_accuracy_pooled"):
        assert read_column(result, name) == pytest.approx(read_column(builtin, name), abs=1e-13)
    assert result.ledger.uplink_bytes == result.ledger.downlink_bytes == 0
    assert result.model is None


def test_a_kept_model_keeps_its_attributes():
    class Counting(nn.Linear):
        def __init__(self):
            super().__init__(5, 3)
            self.calls, self._calls, self._total = 0, 0, torch.zeros(())

        def forward(self, x):
            self.calls, self._calls = self.calls + 1, self._calls + 1
            self._total += 1
            return super().forward(x)

    class Keeping(Method):
        keeps_models = True

    result = run(Keeping(period=2), Counting())
    model = result.client_model(3)
    assert (model.calls, model._calls, model._total) == (6, 6, 6)
    assert result.model.calls == 0


def test_clients_with_different_architectures_need_no_global_model():
    def create_model(client_id):
        return (nn.Linear(5, 3) if client_id % 2 else create_mlp(width=4 + client_id)).double()

    result = run(Method(0.2, 3), create_model)
    assert result.model is None
    models = [result.client_model(k) for k in range(4)]
    assert [sum(map(torch.numel, one.parameters())) for one in models] == [39, 18, 57, 18]
    accuracies = [(one(TEST[0]).argmax(1) == TEST[1]).double().mean().item() for one in models]
    assert result.history[-1]["test_accuracy"] == pytest.approx(np.mean(accuracies))
    restored = pickle.loads(pickle.dumps(result))
    assert_close(restored.client_model(2).state_dict(), models[2].state_dict(), atol=0)


def test_a_client_creates_the_model_of_another():
    class Borrowing(Method):
        def train(self, client, message):
            client.state["first"] = client.new_model(0).state_dict()

    result = run(Borrowing(), lambda client_id: create_mlp(width=2 + client_id), rounds=1)
    assert_close(result.client_states[3]["first"], create_mlp(width=2).state_dict(), atol=0)


def create_tied():
    model = nn.Sequential(nn.Linear(5, 5), nn.Tanh(), nn.Linear(5, 5), nn.Linear(5, 3)).double()
    model[2].weight = model[0].weight
    return model


def create_with_constant():
    model = create_mlp()
    model.register_buffer("table", torch.rand(50, dtype=torch.float64))
    return model


@pytest.mark.parametrize(
    ("create_model", "settings"),
    [
        (lambda: create_mlp(nn.BatchNorm1d(8)), {}),
        (create_mlp, {"frozen": ["0"]}),
        (create_tied, {}),
        (create_with_constant, {}),
        (create_mlp, {"faults": fedlocal.DropOut(0.5), "rounds": 6}),
        (create_mlp, {"batch_size": None}),
        (
            create_mlp,
            {"metrics": {"top": fedlocal.TopKAccuracy(2)}, "validation": draw_examples(9, 12)},
        ),
        (create_mlp, {"evaluate": fedlocal.Evaluate(every=2, clients=True)}),
    ],
    ids=["batch norm", "frozen", "tied", "constant", "faults", "full batch", "metrics", "clients"],
)
def test_the_default_has_the_numbers_and_costs_of_fedavg(create_model, settings):
    model = create_model()
    own, builtin = (run(m(0.2, epochs=1), model, **settings) for m in (Method, strategies.fedavg))
    assert_close(own.params, builtin.params)
    for row, other in zip(drop_times(own), drop_times(builtin), strict=True):
        assert row == pytest.approx(other, abs=1e-12)


def test_augmented_batches_are_those_of_built_in_methods():
    model = nn.Sequential(nn.Flatten(), nn.Linear(16, 3)).double()
    settings = {"clients": draw_clients((1, 4, 4)), "augment": fedlocal.CropFlip(1), "test": None}
    own, builtin = (run(m(0.2, 3), model, **settings) for m in (Method, strategies.fedavg))
    assert_close(own.params, builtin.params)


def test_the_default_scores_a_language_model():
    model = nn.Sequential(nn.Embedding(3, 4), nn.Linear(4, 3)).double()
    windows = [y.repeat(3)[: 3 * (len(y) // 3) * 2].reshape(-1, 3) for _, y in draw_clients()]
    test, *clients = [(one[:, :-1], one[:, 1:]) for one in windows]
    own, builtin = (run(m(0.1, 3), model, clients, test=test) for m in (Method, strategies.fedavg))
    assert own.history[-1]["tokens"] == 3 * 3 * 3 * 6 * 2 and own.history[-1]["test_perplexity"] > 1
    assert drop_times(own)[-1] == pytest.approx(drop_times(builtin)[-1], abs=1e-12)


def test_the_default_scores_a_regressor():
    model, (test, *clients) = nn.Linear(5, 1).double(), [(x, x.sum(1)) for x, _ in draw_clients()]
    own, builtin = (run(m(0.1, 3), model, clients, test=test) for m in (Method, strategies.fedavg))
    assert own.history[-1]["test_r2"] > 0
    assert drop_times(own)[-1] == pytest.approx(drop_times(builtin)[-1], abs=1e-12)


@pytest.mark.parametrize(
    ("reply", "nbytes"),
    [
        (None, 0),
        ({}, 32),
        ({"a long key": torch.zeros(3, 2), 7: [1, 2.0]}, 32 + 24 + 16),
        ((torch.zeros(5, dtype=torch.int8), torch.zeros(9, dtype=torch.bool), "é"), 32 + 5 + 2 + 2),
        (torch.zeros(100)[:2], 32 + 8),
    ],
)
def test_bytes_are_those_of_the_real_messages(reply, nbytes):
    class Sending(Method):
        def train(self, client, message):
            return reply

        def aggregate(self, server, replies):
            pass

    assert run(Sending(), rounds=1).ledger.uplink_bytes == 4 * nbytes


def test_drawn_batches_count_as_steps():
    class Uneven(Method):
        def train(self, client, message):
            passes = [[x for x, _ in client.batches()] for _ in range(client.id)]
            assert client.id < 2 or not torch.equal(passes[0][0], passes[1][0])
            next(client.batches())
            return message

    result = run(
        Uneven(period=3), rounds=1, clock=fedlocal.Clock(seconds_per_step=2.0, latency_seconds=0.0)
    )
    assert result.ledger.records[0].steps.tolist() == [1, 4, 7, 10]
    assert result.history[0]["sim_seconds"] == pytest.approx(20, abs=0.1)


def test_logged_and_evaluated_metrics_become_columns():
    class Logging(Method):
        def train(self, client, message):
            for value in (0, 2 * client.id) if client.round == 2 else ():
                client.log(size=torch.tensor([value]))

        def aggregate(self, server, replies):
            server.log(count=len(replies))

        def evaluate(self, model, batches):
            assert not model.training and not torch.is_grad_enabled()
            return {"examples": sum(len(y) for _, y in batches)}

    result = run(Logging())
    assert [row.get("size") for row in result.history] == [None, pytest.approx(136 / 82), None]
    assert read_column(result, "count") == [4] * 3
    assert read_column(result, "test_examples") == [40] * 3


@dataclass
class Drawing(Method):
    waste: int = 0

    def train(self, client, message):
        drawn = torch.rand(1).item(), np.random.rand(), random.random()
        for _ in range(self.waste):
            torch.rand(1), np.random.rand(), random.random()
        return drawn

    def aggregate(self, server, replies):
        for client_id, drawn in replies:
            server.state[f"{server.round} {client_id}"] = (*drawn, torch.rand(1).item())


def test_random_numbers_depend_only_on_seed_round_and_client():
    before = torch.get_rng_state()
    everyone = run(Drawing()).server_state
    assert torch.equal(torch.get_rng_state(), before)
    assert len({number for drawn in everyone.values() for number in drawn}) == 4 * 12
    assert run(Drawing(waste=2)).server_state == everyone
    some = run(Drawing(), participation=0.5).server_state
    assert len(some) == 6 and all(drawn[:3] == everyone[key][:3] for key, drawn in some.items())
    assert run(Drawing(), seed=4).server_state["1 0"] != everyone["1 0"]


class Poisoned(Method):
    def train(self, client, message):
        reply = super().train(client, message)
        client.state["rounds"] = client.state.get("rounds", 0) + 1
        if client.id == 1 and client.round == 2:
            reply["0.bias"][0] = torch.nan
        return reply


def test_a_reply_that_is_not_finite_follows_the_guard(caplog):
    stopped = run(Poisoned(period=2))
    assert len(stopped.history) == 2 and "client 1 is not finite" in stopped.divergence
    skipped = run(Poisoned(period=2), guard=fedlocal.Guard("skip"))
    assert read_column(skipped, "left_out") == [0, 1, 0] and skipped.params.isfinite().all()
    assert [state["rounds"] for state in skipped.client_states] == [3, 2, 3, 3]
    assert "clients [1] are left out" in caplog.text


def test_a_goal_ends_the_run():
    accuracies = read_column(run(Method(0.2, 3), rounds=6), "test_accuracy")
    result = run(Method(0.2, 3), rounds=6, goal=fedlocal.Goal(target=accuracies[2]))
    assert len(result.history) == 1 + next(
        t for t, a in enumerate(accuracies) if a >= accuracies[2]
    )
