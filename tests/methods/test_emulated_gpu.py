"""A `fedlocal.Method` keeps its models, batches and messages on the device."""

import pytest
import torch
from torch import nn

from fedlocal import Evaluate, Guard, Method, Mimic
from fedlocal.slots.compress import ErrorFeedback, TopK
from fedlocal.slots.inner import Momentum
from tests.support.methods.problem import (
    SIZES,
    assert_close,
    create_mlp,
    draw_examples,
    load_example,
    run,
)

pytestmark = pytest.mark.extended


@pytest.mark.parametrize(
    ("name", "kind"), [("scaffold_method", "Scaffold"), ("fd", "FD"), ("feddf", "FedDF")]
)
def test_the_numbers_are_those_of_the_cpu(name, kind, gpu):
    method = getattr(load_example(name), kind)(0.2, 2)
    on_cpu, on_gpu = (
        run(method, rounds=2, device=device, public=draw_examples(4, 11)[0])
        for device in ("cpu", "gpu")
    )
    assert on_gpu.params.device.type != "cpu"
    assert_close(on_gpu.history[-1]["test_loss"], on_cpu.history[-1]["test_loss"], atol=1e-10)


@pytest.mark.parametrize("uplink", [None, ErrorFeedback(TopK(0.3))])
def test_the_protocol_stays_on_the_device(uplink, gpu):
    settings = {"inner": Momentum(0.1), "clip_norm": 0.5, "uplink": uplink, "attack": Mimic()}
    on_cpu, on_gpu = (run(Method(period=2), rounds=2, device=d, **settings) for d in ("cpu", "gpu"))
    assert_close(on_gpu.params.cpu(), on_cpu.params, atol=1e-10)


class InLists(Method):
    def broadcast(self, server, client_id):
        return [*server.model.state_dict().values()]

    def train(self, client, message):
        names = client.model.state_dict()
        return [*super().train(client, dict(zip(names, message, strict=True))).values()]

    def aggregate(self, server, replies):
        names = server.model.state_dict()
        super().aggregate(server, ((k, dict(zip(names, r, strict=True))) for k, r in replies))


def count_waits(gpu, method, layers):
    """Return the synchronizations of a round without an evaluation."""
    model, totals = create_mlp(*layers), []
    settings = {"rounds": 4, "evaluate": Evaluate(every=9)}

    def note(_):
        totals.append(gpu.places.total())

    found = run(method, model, device="gpu", on_round=note, **settings)
    expected = run(method, model, **settings)
    assert_close(found.params.cpu(), expected.params, atol=1e-10)
    assert found.ledger.uplink_bytes == expected.ledger.uplink_bytes
    return totals[2] - totals[1]


@pytest.mark.parametrize("kind", [Method, InLists])
def test_the_host_waits_for_no_client(kind, gpu):
    # The round has three clocks, the clients' reports and the server's guard.
    assert count_waits(gpu, kind(period=1), []) == 5


def test_messages_that_would_fill_the_memory_are_compared(gpu, monkeypatch):
    monkeypatch.setattr("fedlocal.methods.messages._UNSHARED_SHARE", 0)
    assert count_waits(gpu, InLists(period=1), []) == 5 + len(SIZES) - 1


def test_a_logged_tensor_may_change_before_it_is_read(gpu):
    class Counting(Method):
        def train(self, client, message):
            count = torch.zeros(1, device=client.device)
            for _ in range(3):
                client.log(count=count.add_(1))
            return super().train(client, message)

    assert run(Counting(period=1), rounds=1, device="gpu").history[-1]["count"] == 2


def test_further_buffers_and_frozen_layers_add_no_waits(gpu):
    def create_block():
        return nn.Sequential(nn.Linear(8, 8).requires_grad_(False), nn.BatchNorm1d(8))

    few, many = ([create_block() for _ in range(count)] for count in (1, 2))
    assert count_waits(gpu, Method(period=1), few) == count_waits(gpu, Method(period=1), many)


@pytest.mark.parametrize("name", ["0.bias", "1.running_var"])
def test_the_guard_finds_one_infinite_number(name, gpu):
    class Faulty(Method):
        def train(self, client, message):
            reply = super().train(client, message)
            if client.id == 2:
                reply[name][3] = torch.inf
            return reply

    model = create_mlp(nn.BatchNorm1d(8))
    result = run(Faulty(period=1), model, rounds=1, device="gpu", guard=Guard("skip"))
    assert result.history[-1]["left_out"] == 1
