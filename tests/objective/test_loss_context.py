"""Losses that read what a client knows, against plain PyTorch, and what they may not ask for."""

from collections.abc import Callable
from copy import deepcopy
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.utils.parametrizations import weight_norm

from fedlocal import MOON, simulate
from tests.support.equal_weights import local_sgd
from tests.support.usercode import plain
from tests.support.usercode.context import (
    RUNTIMES,
    Net,
    clients,
)

ROUNDS = 4


def everything(output: Tensor, target: Tensor, context: Any) -> Tensor:
    """Cross-entropy, with a term for each thing that a context knows."""
    loss = F.cross_entropy(output, target)
    if context is None:
        return loss
    counts = context.label_counts
    return (
        loss
        + 0.3 * F.mse_loss(context.features(), context.received.features())
        + 0.2 * F.mse_loss(output, context.previous.output)
        + 0.1 * (context.features("first") * context.previous.features("first")).mean()
        + 0.1 * (output * counts / counts.sum()).sum(1).mean()
    )


def by_hand(model: nn.Module, pairs: plain.Pairs, personal: tuple[str, ...] = ()) -> dict[str, Any]:
    """The parameters after rounds of local SGD on `everything`."""
    x, y = (torch.cat(parts) for parts in zip(*pairs, strict=True))
    server, previous = deepcopy(model).train(), [deepcopy(model).train() for _ in pairs]
    for t in range(ROUNDS):
        for k, order in enumerate(plain.batches(pairs, t)):
            mine = {n: v.clone() for n, v in previous[k].named_parameters() if n in personal}
            client = deepcopy(server)
            client.load_state_dict(mine, strict=False)
            received, before, counts = (
                deepcopy(client),
                previous[k],
                pairs[k][1].bincount(minlength=3),
            )
            for rows in order:
                inputs, target = x[torch.from_numpy(rows)], y[torch.from_numpy(rows)]
                output, hidden = client(inputs), client.hidden(inputs)
                loss = (
                    F.cross_entropy(output, target)
                    + 0.3 * F.mse_loss(hidden, received.hidden(inputs).detach())
                    + 0.2 * F.mse_loss(output, before(inputs).detach())
                    + 0.1 * (client.first(inputs) * before.first(inputs).detach()).mean()
                    + 0.1 * (output * counts / len(pairs[k][1])).sum(1).mean()
                )
                grads = torch.autograd.grad(loss, [*client.parameters()])
                with torch.no_grad():
                    for p, g in zip(client.parameters(), grads, strict=True):
                        p -= plain.RATE * g
            previous[k] = client
        means = {
            name: torch.stack(
                [dict(one.named_parameters())[name].detach() for one in previous]
            ).mean(0)
            for name, _ in server.named_parameters()
            if name not in personal
        }
        server.load_state_dict(means, strict=False)
    return {name: p.detach() for name, p in server.named_parameters() if name not in personal}


def ended(model: nn.Module, loss: Any, runtime: Any = "loop", **options: Any) -> Any:
    strategy = local_sgd(plain.RATE, plain.STEPS)
    given = {"loss": loss, "runtime": runtime, "device": "cpu", **options}
    return simulate(model, clients(), strategy, ROUNDS, plain.BATCH, **given)


MODELS = {
    "plain": (Net, ()),
    "checkpointed": (lambda: Net(checkpoints=True), ()),
    "normalised": (lambda: Net(nn.BatchNorm1d(6)), ()),
    "personal": (Net, ("last.weight", "last.bias")),
}


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize("kind", MODELS)
def test_the_context_is_that_of_plain_models(kind, runtime):
    make, personal = MODELS[kind]
    model = plain.seeded(make)
    expected = by_hand(model, clients(), personal)
    result = ended(model, everything, RUNTIMES[runtime], personal=personal, batch_order="round")
    found = {name: p.detach() for name, p in result.model.named_parameters() if name in expected}
    assert plain.largest(found, expected) < 1e-12


@pytest.mark.extended
@pytest.mark.parametrize("drawn", [nn.Dropout(0.5), nn.RReLU()], ids=["keyed", "seeded"])
def test_other_models_draw_the_same_numbers(drawn):
    """The distance from the received model is 0 in the first step, and so is its gradient."""

    def distance(output: Tensor, target: Tensor, context: Any = None) -> Tensor:
        other = output.detach() if context is None else context.received.output
        return (output - other).square().sum()

    for runtime in ("loop", RUNTIMES["recorded"]):
        model = plain.seeded(lambda: Net(drawn))
        result = ended(model, distance, runtime)
        assert plain.largest(dict(result.model.state_dict()), dict(model.state_dict())) == 0.0
        assert result.history[-1]["local_loss"] == 0.0


@pytest.mark.extended
def test_what_a_loss_draws_in_its_context_is_keyed():
    def noisy(output: Tensor, target: Tensor, context: Any = None) -> Tensor:
        scale = 1.0 if context is None else 1 + torch.rand(())
        return scale * F.cross_entropy(output, target)

    loop, vmapped = (
        ended(plain.seeded(Net), noisy, runtime).params for runtime in ("loop", RUNTIMES["direct"])
    )
    assert float((loop - vmapped).abs().max()) < 1e-13


class Seen(nn.Module):
    """Layers that are called twice, overwritten, parametrised, or give no tensor."""

    def __init__(self) -> None:
        super().__init__()
        self.scale = nn.Parameter(torch.ones(4))
        self.into, self.relu = nn.Linear(4, 4), nn.ReLU(inplace=True)
        self.memory, self.last = nn.GRU(4, 4), weight_norm(nn.Linear(4, 3))

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.relu(self.into(self.relu(x * self.scale)))
        return self.last(input=self.memory(hidden)[0])


def read(model: nn.Module, ask: Callable[[Any], Tensor], pairs: plain.Pairs | None = None) -> Any:
    """What a loss reads in the first local step."""
    found = []

    def loss(output: Tensor, target: Tensor, context: Any = None) -> Tensor:
        if context is not None:
            found.append((ask(context), output))
        return output.square().mean()

    simulate(
        model, pairs or clients(), local_sgd(0.1, 1), 1, loss=loss, device="cpu", runtime="loop"
    )
    return found[-1]


@pytest.mark.extended
def test_layers():
    model = plain.seeded(Seen)
    features, output = read(model, lambda context: context.features())
    assert torch.equal(model.last(features), output)
    twice, _ = read(model, lambda context: context.features("relu"))
    assert twice.shape == features.shape and bool((twice >= 0).all())
    alone, output = read(nn.Linear(4, 3).double(), lambda context: context.features())
    assert alone.shape[1] == 4
    for layer, message in {
        "into": (
            "the output of the layer into is overwritten by a later layer; build the later layer"
            " without"
        ),
        "memory": "the layer memory returns a tuple and not a tensor; name another layer",
        "lats": r"no layer is named 'lats' \(did you mean last\?\);"
        " there are into, relu, memory, last",
    }.items():
        with pytest.raises(ValueError, match=message):
            read(model, lambda context, layer=layer: context.features(layer))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("shape", "targets", "counts"),
    [
        ((3,), [0, 0, 2, 0], [3, 0, 1]),
        ((5,), [0, 0, 2, 0], [3, 0, 1, 0, 0]),
        ((1,), [0, 0, 0, 0], [4, 0]),
        ((2, 3), [[0, 1], [-100, 1], [0, -100], [2, -100]], [2, 2, 1]),
        ((3, 2), [[0, 1], [255, 1], [0, 255], [2, 255]], [2, 2, 1]),
    ],
    ids=["classes", "nobody", "binary", "text", "ignored"],
)
def test_label_counts(shape, targets, counts):
    model = nn.Sequential(nn.Linear(4, torch.Size(shape).numel()), nn.Unflatten(1, shape)).double()
    pairs = [(torch.randn(4, 4).double(), torch.tensor(targets))]
    found, _ = read(model, lambda context: context.label_counts, pairs)
    assert found.tolist() == counts


def test_features_that_nothing_trains_are_refused():
    clients = [(torch.randn(8, 3), torch.arange(8) % 2) for _ in range(2)]
    with pytest.raises(
        ValueError, match="these depend on no trained parameter: the features of a one-layer"
    ):
        simulate(nn.Linear(3, 2), clients, local_sgd(), rounds=1, loss=MOON())


def test_a_third_argument_of_another_name_is_refused():
    clients = [(torch.randn(8, 3), torch.arange(8) % 2) for _ in range(2)]
    with pytest.raises(ValueError, match=r"needs a third argument ctx; name it context"):
        simulate(nn.Linear(3, 2), clients, local_sgd(), rounds=1, loss=lambda o, t, ctx: o.mean())
