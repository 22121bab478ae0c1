"""The gallery and the default hooks with BatchNorm, frozen layers and numbers of few bits."""

from copy import deepcopy

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import strategies
from fedlocal import Method, accept
from tests.support.methods.plain_loop import average_states
from tests.support.methods.problem import (
    SIZES,
    TEST,
    assert_close,
    create_mlp,
    draw_clients,
    load_example,
    run,
)

pytestmark = [pytest.mark.extended, pytest.mark.filterwarnings("error::UserWarning")]
LR, H, ROUNDS, K = 0.2, 2, 4, len(SIZES)
# The numbers of `create_model` that are trained, and those of its statistics.
TRAINED, STATISTICS = 16 + 27, 16 + 1


def create_model(width=8):
    model = create_mlp(nn.BatchNorm1d(width), width=width)
    model[0].requires_grad_(False)
    return model


def run_example(file, name, model=None, clients=None, **settings):
    method = getattr(load_example(file), name)(LR, H)
    return run(method, model or create_model(), clients, ROUNDS, batch_size=None, **settings)


def train_copy(model, batch, penalize=lambda logits, x, y: 0):
    model = deepcopy(model)
    for _ in range(H):
        model.zero_grad()
        logits = model(batch[0])
        (F.cross_entropy(logits, batch[1]) + penalize(logits, *batch)).backward()
        torch.optim.SGD(model.parameters(), LR).step()
    return model


def train_round(model, *penalty):
    models = [train_copy(model, batch, *penalty) for batch in draw_clients()]
    model.load_state_dict(average_states([one.state_dict() for one in models]))
    return models


def measure_divergence(logits, teacher):
    return F.kl_div(logits.log_softmax(1), teacher.detach().softmax(1), reduction="batchmean")


def check_result(result, model, up=TRAINED + STATISTICS, down=TRAINED + STATISTICS):
    assert_close([*result.model.state_dict().values()], [*model.state_dict().values()], 1e-12)
    assert next(result.model.parameters()).equal(create_model()[0].weight)
    found = result.ledger.uplink_bytes, result.ledger.downlink_bytes
    assert found == tuple(ROUNDS * K * (32 + 8 * count) for count in (up, down))


def test_fedavg_and_two_inputs():
    class Joined(nn.Sequential):
        def forward(self, scan, labs):
            return super().forward(torch.cat([scan, labs], 1))

    model = create_model()
    for _ in range(ROUNDS):
        train_round(model)
    check_result(run_example("fedavg_method", "FedAvg"), model)
    rows = (zip(*batch, strict=True) for batch in draw_clients())
    sites = [[{"scan": x[:2], "labs": x[2:], "label": y} for x, y in own] for own in rows]
    check_result(
        run_example("two_inputs", "TwoInputs", Joined(create_model()), sites, test=None), model
    )


def test_scaffold():
    built_in = strategies.scaffold(LR, H, weights="uniform")
    model = run(built_in, create_model(), rounds=ROUNDS, batch_size=None).model
    check_result(run_example("scaffold_method", "Scaffold"), model, *[2 * TRAINED + STATISTICS] * 2)


def test_fd():
    result, models, table = run_example("fd", "FD"), [create_model()] * K, None
    for _ in range(ROUNDS):
        before, table = table, torch.zeros(K, 3, 3).double()
        for k, batch in enumerate(draw_clients()):
            teacher = None if before is None else (before.sum(0) - before[k]) / (K - 1)

            def penalize(logits, x, y, own=table[k], teacher=teacher):
                own.index_add_(0, y, logits.detach() / y.bincount()[y, None] / H)
                return 0 if teacher is None else F.cross_entropy(logits, teacher.softmax(1)[y])

            models[k] = train_copy(models[k], batch, penalize)
    for k, model in enumerate(models):
        assert_close(result.client_model(k).state_dict(), model.state_dict())
    assert result.ledger.uplink_bytes == ROUNDS * K * (32 + 8 * 9)


def test_feddf():
    model, public = create_model(), TEST[0]
    adam = torch.optim.Adam(model.parameters(), 0.001)
    for _ in range(ROUNDS):
        teacher = sum(one.eval()(public) for one in train_round(model)) / K
        for _ in range(10):
            adam.zero_grad()
            measure_divergence(model(public), teacher).backward()
            adam.step()
    check_result(run_example("feddf", "FedDF", public=public), model)


def test_heterofl():
    model, widths = create_model(), [8, 4, 4, 8]
    for _ in range(ROUNDS):
        weights = model.state_dict()
        stacks = {n: torch.full((K, *v.shape), torch.nan).double() for n, v in weights.items()}
        for k, batch in enumerate(draw_clients()):
            own = create_model(widths[k])
            corners = {name: tuple(map(slice, v.shape)) for name, v in own.state_dict().items()}
            own.load_state_dict({name: weights[name][at] for name, at in corners.items()})
            for name, value in train_copy(own, batch).state_dict().items():
                stacks[name][k][corners[name]] = value
        model.load_state_dict({name: stack.nanmean(0) for name, stack in stacks.items()})
    result = run_example("heterofl", "HeteroFL", lambda k: create_model(widths[k]))
    check_result(result, model, 7 * 6 + 4, 13 * 6 + 4)


def test_fedgkd():
    model, teacher, past = create_model(), create_model().eval(), []
    for _ in range(ROUNDS):
        past.append(deepcopy(model.state_dict()))
        teacher.load_state_dict(average_states(past, [1] * len(past)))
        train_round(model, lambda logits, x, y: 0.1 * measure_divergence(logits, teacher(x)))
    check_result(run_example("fedgkd", "FedGKD"), model, down=2 * (TRAINED + STATISTICS))


class WithoutBuffers(Method):
    def train(self, client, message):
        super().train(client, message)
        return dict(client.model.named_parameters())


class Rounding(Method):
    def aggregate(self, server, replies):
        server.model.load_state_dict(average_states([one for _, one in replies], [0.1, 0.7] * 2))


class Listing(Method):
    def broadcast(self, server, client_id):
        return [*server.model.state_dict().items()]

    def train(self, client, message):
        return super().train(client, dict(message))


class LateHook(Method):
    def aggregate(self, server, replies):
        server.model[0].register_forward_hook(print)


class Aliasing(Method):
    def setup_server(self, server):
        server.state["last"] = server.model.state_dict()


class Accumulating(Method):
    def train(self, client, message):
        for x, y in client.batches():
            client.loss(client.model(x), y).backward()
        return message


class Counting(Method):
    def train(self, client, message):
        for _ in client.batches():
            client.model[1].momentum *= 0.9
        return message


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        (WithoutBuffers, "initial running statistics"),
        (Rounding, "frozen parameter 0.weight of server.model has changed"),
        (Listing, "broadcast sends a tensor for the frozen parameter 0.weight"),
    ],
)
def test_a_run_warns_once(kind, text):
    with pytest.warns(UserWarning, match=text) as caught:
        result = run(kind(LR, H), create_model())
    assert len(caught) == 1 and not any(name.startswith("_") for name in result.history[-1])


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        (LateHook, "the hooks of layer 0 in server.model is undone.*setup_server"),
        (Aliasing, r"server.state\['last'\].* shares memory with server.model"),
        (Accumulating, "gradients are cleared between rounds"),
        (Counting, "client.model.1.momentum changes in train"),
    ],
)
def test_lost_state_is_refused_or_accepted_with_one_warning(kind, text, caplog):
    with pytest.raises(ValueError, match=text):
        run(kind(LR, H), create_model())
    with accept("model_state"):
        assert run(kind(LR, H), create_model()).is_finished
    assert caplog.text.count("(accepted)") == 1


def test_unfreezing_and_fixed_statistics_get_no_warning():
    class Tuning(Method):
        def train(self, client, message):
            client.model.eval()[0].requires_grad_(client.round >= 2)
            return super().train(client, message)

    model = run(Tuning(LR, H), create_model()).model
    assert not model[0].weight.equal(create_model()[0].weight) and not model[1].running_mean.any()


@pytest.mark.parametrize(
    "dtype",
    [torch.bfloat16, pytest.param(torch.float16, marks=pytest.mark.slow), torch.float8_e4m3fn],
    ids=str,
)
def test_the_mean_of_equal_replies_is_that_reply(dtype):
    class Unchanged(Method):
        def train(self, client, message):
            return {name: value.to(dtype) for name, value in message.items()}

    model = create_model().to(dtype).bfloat16()
    model.requires_grad_()
    result = run(Unchanged(), model, [TEST] * 100, rounds=1)
    assert_close(result.model.state_dict(), model.state_dict(), atol=0)


def test_the_losses_of_a_bfloat16_model_have_32_bits():
    model, loss = create_mlp().bfloat16(), nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 4.0]))
    row = run(Method(0.0, 1), model, [TEST], 1, batch_size=None, loss=loss).history[0]
    expected = loss(model(TEST[0].bfloat16()).float(), TEST[1]).item()
    assert [row["local_loss"], row["test_loss"]] == pytest.approx([expected] * 2, rel=1e-6)


def test_a_layer_that_only_one_round_freezes_is_refused_after_a_resume(tmp_path):
    class Freezing(Method):
        def train(self, client, message):
            if client.round == 1:
                client.model[0].requires_grad_(False)
            return message

    run(Freezing(), rounds=1, resume=tmp_path)
    with pytest.raises(ValueError, match=r"weight\.requires_grad changes in train"):
        run(Freezing(), rounds=2, resume=tmp_path)
