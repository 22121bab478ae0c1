"""Runs on layers of bitsandbytes equal a plain loop, and hold their weights once."""

import gc
import pickle
from contextlib import suppress
from copy import deepcopy

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional as F

import fedlocal
from strategies import fedavg
from tests.support.methods.plain_loop import average_states

pytestmark = pytest.mark.extended

bnb = pytest.importorskip("bitsandbytes")

X = torch.randn(12, 5, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
CLIENTS = [(X[:6], Y[:6]), (X[6:], Y[6:])]
BITS = pytest.mark.parametrize("bits", [8, 4])


class WholeStates(fedlocal.Method):
    def aggregate(self, server, replies):
        server.model.load_state_dict(average_states([*dict(replies).values()], [0.3, 0.3]))


class KeepsModels(fedlocal.Method):
    keeps_models = True


class KeepsMessages(fedlocal.Method):
    def train(self, client, message):
        client.state["received"] = message
        return super().train(client, message)


class KeepsReplies(KeepsMessages):
    keeps_models = True

    def aggregate(self, server, replies):
        server.state["replies"] = dict(replies)
        super().aggregate(server, server.state["replies"])


def build(bits):
    torch.manual_seed(0)
    if bits == 8:
        base = bnb.nn.Linear8bitLt(64, 96, bias=False, has_fp16_weights=False, threshold=6.0)
    else:
        base = bnb.nn.Linear4bit(64, 96, bias=False, quant_type="nf4")
        base.support_avx512bf16_for_cpu = False
    return nn.Sequential(nn.Linear(5, 64), base.to("cpu"), nn.Linear(96, 2))


def classify(model, batch):
    return model(batch[0]), batch[1]


def run(model, method, rounds=2, forward=classify, **options):
    options |= {"test": (X, Y), "device": "cpu", "forward": forward}
    return fedlocal.simulate(model, CLIENTS, method, rounds, None, **options)


def list_trained(model):
    return [one for one in model.parameters() if one.requires_grad]


def train_plainly(model):
    for _ in range(2):
        copies = [deepcopy(model) for _ in CLIENTS]
        for copy, (x, y) in zip(copies, CLIENTS, strict=True):
            optimizer = torch.optim.SGD(list_trained(copy), 0.1)
            for _ in range(2):
                optimizer.zero_grad()
                F.cross_entropy(copy(x), y).backward()
                optimizer.step()
        for mean, first, second in zip(*map(list_trained, [model, *copies]), strict=True):
            mean.data = (first.data + second.data) / 2
    return model.eval()


@pytest.mark.each_value(keep=["{'accumulate': 2}-WholeStates-8"])
@BITS
@pytest.mark.parametrize("kind", [fedavg, fedlocal.Method, WholeStates])
@pytest.mark.parametrize("options", [{}, {"forward": None}, {"accumulate": 2}], ids=str)
def test_a_run_equals_a_plain_loop(bits, kind, options, tmp_path, caplog):
    result = run(build(bits), kind(0.1, 2), **options)
    plain = train_plainly(build(bits))
    saved = load_file(result.save(tmp_path) / "model.safetensors")
    torch.testing.assert_close(saved, dict(plain.state_dict()))
    # An 8-bit layer rounds its inputs, which would amplify the last bits of the weights.
    torch.nn.utils.vector_to_parameters(result.params, list_trained(plain))
    with torch.no_grad():
        assert result.history[-1]["test_loss"] == pytest.approx(F.cross_entropy(plain(X), Y).item())
        torch.testing.assert_close(pickle.loads(pickle.dumps(result)).model(X), plain(X))
    assert result.ledger.uplink_bytes == 2 * 2 * (result.params.nbytes + 32)
    assert result.ledger.downlink_bytes == result.ledger.uplink_bytes
    assert not [one.message for one in caplog.records if one.name.startswith("fedlocal")]


@pytest.mark.each_value
@BITS
@pytest.mark.parametrize("kind", [fedavg, fedlocal.Method, KeepsModels, KeepsMessages])
def test_a_resume_is_exact(bits, kind, tmp_path):
    run(build(bits), kind(0.1, 2), 1, resume=tmp_path)
    resumed = run(build(bits), kind(0.1, 2), resume=tmp_path)
    whole = run(build(bits), kind(0.1, 2))
    for key in ("params_sha256", "test_loss", "uplink_bytes"):
        assert resumed.summary()[key] == whole.summary()[key]


def count_storages(like):
    addresses = set()
    for one in gc.get_objects():
        if issubclass(type(one), torch.Tensor):
            with suppress(RuntimeError):
                if one.shape == like.shape:
                    addresses.add(one.untyped_storage().data_ptr())
    return len(addresses)


@pytest.mark.each_value(keep=["KeepsReplies-8"])
@BITS
@pytest.mark.parametrize(
    "kind", [fedavg, fedlocal.Method, KeepsModels, KeepsMessages, KeepsReplies]
)
def test_the_base_is_held_once(bits, kind):
    counts = set()

    def count(model, batch):
        counts.add(count_storages(model[1].weight))
        return classify(model, batch)

    # The search then skips all earlier objects.
    gc.freeze()
    try:
        model = build(bits)
        model(X)
        result = run(model, kind(0.1, 1), forward=count)
        assert result.is_finished and count_storages(model[1].weight) == 1
    finally:
        gc.unfreeze()
    assert counts == {1}


@BITS
@pytest.mark.parametrize("hook", ["setup_server", "train", "aggregate"])
@pytest.mark.parametrize("is_scale", [False, True])
def test_a_write_to_the_base_stops_the_run(bits, hook, is_scale):
    key = {8: "1.SCB", 4: "1.weight.absmax"}[bits] if is_scale else "1.weight"

    def overwrite(self, owner, *_):
        owner.model.state_dict()[key].zero_()

    method = type("Overwrites", (fedlocal.Method,), {hook: overwrite})(0.1, 1)
    with pytest.raises(ValueError, match=rf"{hook}.*quantized parameter 1\.weight.*model again"):
        run(build(bits), method, 1)


@BITS
@pytest.mark.parametrize(
    ("change", "error"),
    [(torch.zero_, "has changed the quantized parameter"), (torch.zeros_like, "other values for")],
)
def test_a_message_cannot_bring_another_base(bits, change, error):
    class LoadsZeros(fedlocal.Method):
        def train(self, client, message):
            message["1.weight"] = change(message["1.weight"])
            return super().train(client, message)

    with pytest.raises(ValueError, match=rf"{error} 1\.weight.*trained tensors"):
        run(build(bits), LoadsZeros(0.1, 1))


def test_an_evaluation_does_not_repack_4_bit_weights():
    model = build(4)
    model[1].support_avx512bf16_for_cpu = True
    assert run(model, fedavg(0.1, 2)).params.equal(run(build(4), fedavg(0.1, 2)).params)
