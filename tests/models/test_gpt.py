"""The GPT equals its definition in numpy, and every way of training it gives the same numbers."""

from math import erf, log, sqrt

import numpy as np
import pytest
import torch

import fedlocal
from fedlocal import Vmapped
from fedlocal.models import gpt
from fedlocal.objective.losses import cross_entropy
from tests.support.equal_weights import local_sgd

LENGTH, TOKENS, HEADS, LAYERS = 5, 7, 2, 2


def build(**options):
    torch.manual_seed(0)
    sizes = {"layers": LAYERS, "heads": HEADS, "width": 6, "context": LENGTH + 2}
    model = gpt((LENGTH,), TOKENS, TOKENS, **sizes, **options).double()
    # Biases begin at 0 and gains at 1, where a mistake in them would not show.
    for parameter in model.parameters():
        parameter.data += 0.3 * torch.randn_like(parameter)
    return model


def windows(count, seed=0):
    rows = torch.randint(TOKENS, (count, LENGTH + 1), generator=torch.Generator().manual_seed(seed))
    return rows[:, :-1], rows[:, 1:]


def oracle(weights, window):
    """Logits of one window, position by position and head by head."""

    def affine(name, v):
        return weights[f"{name}.weight"] @ v + weights[f"{name}.bias"]

    def norm(name, v):
        standard = (v - v.mean()) / sqrt(v.var() + 1e-5)
        return weights[f"{name}.weight"] * standard + weights[f"{name}.bias"]

    hs = [weights["tokens.weight"][w] + weights["places.weight"][t] for t, w in enumerate(window)]
    for block in (f"blocks.{layer}" for layer in range(LAYERS)):
        qkv = [affine(f"{block}.project", norm(f"{block}.norm1", h)) for h in hs]
        q, k, v = np.array(qkv).reshape(len(hs), 3, HEADS, -1).transpose(1, 2, 0, 3)
        for t, h in enumerate(hs):
            mixed = []
            for head in range(HEADS):
                shares = np.exp(k[head, : t + 1] @ q[head, t] / sqrt(q.shape[-1]))
                mixed.extend(shares @ v[head, : t + 1] / shares.sum())
            h = h + affine(f"{block}.out", np.array(mixed))
            up = affine(f"{block}.up", norm(f"{block}.norm2", h))
            gelu = np.array([u * (1 + erf(u / sqrt(2))) / 2 for u in up])
            hs[t] = h + affine(f"{block}.down", gelu)
    last = weights.get("head.weight", weights["tokens.weight"])
    return np.array([last @ norm("norm", h) for h in hs])


def oracle_loss(weights, x, y):
    logits = np.concatenate([oracle(weights, window) for window in x.tolist()])
    pairs = zip(logits, y.flatten().tolist(), strict=True)
    return np.mean([log(np.exp(row).sum()) - row[target] for row, target in pairs])


def weights_of(model):
    return {name: tensor.numpy().copy() for name, tensor in model.state_dict().items()}


@pytest.mark.extended
@pytest.mark.parametrize("tied", [True, False])
def test_logits_equal_the_oracle(tied):
    model, (x, _) = build(tied=tied), windows(3)
    wanted = [oracle(weights_of(model), window) for window in x.tolist()]
    assert ("head.weight" in model.state_dict()) != tied
    np.testing.assert_allclose(model(x).detach(), wanted, rtol=0, atol=1e-13)


@pytest.mark.extended
@pytest.mark.parametrize("checkpointing", [False, True])
def test_gradient_of_every_tensor_is_the_slope_of_the_oracle(checkpointing):
    model, (x, y) = build(checkpointing=checkpointing), windows(2)
    cross_entropy(model(x), y).backward()
    weights, rng = weights_of(model), np.random.default_rng(0)
    for name, parameter in model.named_parameters():
        step = 1e-6 * rng.normal(size=parameter.shape)
        up, down = (oracle_loss(weights | {name: weights[name] + s}, x, y) for s in (step, -step))
        assert (parameter.grad.numpy() * step).sum() == pytest.approx((up - down) / 2, abs=1e-14)


@pytest.mark.extended
@pytest.mark.each_value(keep=["runtime2-False"])
@pytest.mark.parametrize("checkpointing", [False, True])
@pytest.mark.parametrize(
    "runtime",
    [
        pytest.param("loop", marks=pytest.mark.slow),
        "vmapped",
        Vmapped(executor="vectorised", program="recorded"),
    ],
)
def test_a_run_equals_a_plain_loop(runtime, checkpointing):
    clients, test, plain = [windows(4, seed) for seed in range(3)], windows(3, 9), build()
    mean = weights_of(plain)
    for _ in range(2):
        ends = []
        for x, y in clients:
            plain.load_state_dict({name: torch.tensor(value) for name, value in mean.items()})
            optimiser = torch.optim.SGD(plain.parameters(), lr=0.1)
            for _ in range(3):
                optimiser.zero_grad()
                torch.nn.functional.cross_entropy(plain(x).flatten(0, 1), y.flatten()).backward()
                optimiser.step()
            ends.append(weights_of(plain))
        mean = {name: np.mean([end[name] for end in ends], 0) for name in mean}
    model, method = build(checkpointing=checkpointing), local_sgd(0.1, 3)
    result = fedlocal.simulate(model, clients, method, 2, 0, test=test, runtime=runtime)
    for name, value in weights_of(result.model).items():
        np.testing.assert_allclose(value, mean[name], rtol=0, atol=1e-12)
    assert result.history[-1]["test_loss"] == pytest.approx(oracle_loss(mean, *test), abs=1e-12)
    assert [row["tokens"] for row in result.history] == [180, 360]


def test_checkpointing_keeps_less_and_computes_again_in_the_same_precision():
    def trained(model):
        sizes, (x, y) = [], windows(50)
        hooks = (lambda tensor: sizes.append(tensor.nbytes) or tensor), (lambda tensor: tensor)
        with torch.autograd.graph.saved_tensors_hooks(*hooks), torch.autocast("cpu"):
            loss = cross_entropy(model(x).float(), y)
        loss.backward()
        return sum(sizes), torch.cat([one.grad.flatten() for one in model.parameters()])

    (kept, plain), (fewer, again) = (trained(build(checkpointing=c).float()) for c in (False, True))
    assert fewer < kept / 2
    torch.testing.assert_close(again, plain, rtol=0, atol=1e-6)


def test_the_largest_preset_has_the_size_of_gpt2():
    with torch.device("meta"):
        model = gpt((1024,), 50257, 50257, preset="gpt2")
    assert sum(one.numel() for one in model.parameters()) == 124_439_808


def test_the_first_prediction_is_nearly_uniform():
    torch.manual_seed(0)
    x, y = windows(200)
    assert cross_entropy(gpt((LENGTH,), 99, 99)(x), y).item() == pytest.approx(log(99), abs=0.3)


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"context": 4}, "windows of 5 tokens are longer than model.context=4; give"),
        ({"heads": 3}, "heads must divide the width, got width=128 and heads=3"),
        ({"layers": 0}, "layers must be at least 1, got 0"),
        ({"preset": "huge"}, "preset must be one of tiny, mini, gpt2, got 'huge'"),
    ],
)
def test_refusals(options, said):
    with pytest.raises(ValueError, match=said):
        gpt((LENGTH,), TOKENS, TOKENS, **options)
